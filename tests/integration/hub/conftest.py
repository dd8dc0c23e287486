"""A listening hub for connection tests."""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.hub_islands import RUN
from tests.helpers.certificates import make_certificates
from tests.helpers.hub_secrets import SECRET
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.workers.process import WorkerEndpoint, WorkerServer

MakeHub = Callable[..., HubServer]
PROXIES = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY")


def stop_all(started) -> None:
    for server, thread in started:
        server.stop()
        thread.join(20)
        assert not thread.is_alive()


@pytest.fixture
def make_hub() -> Iterator[MakeHub]:
    """Starts hubs on free ports of loopback; each ends with the test."""
    started = []

    def make(host: str = "127.0.0.1", port: int = 0, **options: Any) -> HubServer:
        server = HubServer(host, port, RUN, options.pop("rules", Timeouts(lease_s=3.0)), **options)
        started.append((server, server.in_thread()))
        return server

    yield make
    stop_all(started)


# Where a test has both, it names this one before `make_hub`, whose hub then ends first.
@pytest.fixture
def make_worker(tmp_path: Path) -> Iterator[Callable[..., WorkerServer]]:
    started: list[tuple[WorkerServer, threading.Thread]] = []

    def make(name: str = "worker", port: int = 0, **place: Any) -> WorkerServer:
        server = WorkerServer(
            WorkerEndpoint("127.0.0.1", port, RUN, str(tmp_path / name / "parts"), **place), SECRET
        )
        thread = threading.Thread(target=server.run, daemon=True)
        thread.start()
        started.append((server, thread))
        return server

    yield make
    stop_all(started)


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], tuple[str, str, str]]:
    """(authority, certificate, key) for a host."""
    return lambda host: make_certificates(tmp_path_factory.mktemp("certificates"), host)


@pytest.fixture(autouse=True)
def no_proxies(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in PROXIES:
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.lower(), raising=False)
