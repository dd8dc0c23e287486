"""What many integration tests need; made once per session."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.helpers.island_crash import killed_in_the_end
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.exchange import transport


@pytest.fixture(scope="session", autouse=True)
def no_heartbeat_threads_remain() -> Iterator[None]:
    """Fail the session if a test has left an island's heartbeat threads running.

    They slow down later tests, and a thread that is inside torchft when the interpreter exits aborts the process.
    """
    yield
    for thread in threading.enumerate():
        if thread.name.startswith(("lighthouse-", "hub-beat", "pulse")):
            thread.join(timeout=15)  # a request that waits for its quorum ends after 10 s
            assert not thread.is_alive(), f"some test left {thread.name} running"


@pytest.fixture(autouse=True)
def islands_end_with_their_test() -> Iterator[None]:
    with killed_in_the_end():
        yield


@pytest.fixture(scope="session")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The bundled text in sequences of 64, for runs that are not about preparing it."""
    folder = tmp_path_factory.mktemp("corpus") / "kjv-64"
    prepare(["bundled:kjv"], "bundled:bpe2048", 64, folder)
    return folder


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Islands of this process that leave one after the other do not wait for one another."""
    monkeypatch.setattr(transport, "SIGNAL_SKEW_S", 0.0)
    monkeypatch.setattr(transport, "MAX_DRAIN_DELAY_S", 3.0)
