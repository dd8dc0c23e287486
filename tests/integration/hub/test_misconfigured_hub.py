"""With a misconfigured hub, members wait for a fix and new islands exit immediately."""

import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.hub_islands import RUN, HubIsland, together
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net.tokens import digest

TOKENS = {f"island-{i}": f"the-token-of-island-{i}" for i in range(2)}
MISTAKES = {
    "a typing mistake in a token": "hub.tokens has for island-1",
    "another run's hub": "this hub serves run another-run; give the islands and their hub the same job.name",
    "another certificate": "transport.ca_file: the certificate of https://127.0.0.1:",
}


class Hubs:
    """One at a time, on one port."""

    def __init__(self, folder: Path, certificates: Callable[[str], tuple[str, str, str]]) -> None:
        self._folder, self._port = folder, 0
        self._ways = {"right": certificates("127.0.0.1"), "wrong": certificates("127.0.0.1")}
        self.ca_file = self._ways["right"][0]
        self._server: HubServer | None = None

    def start(self, mistake: str = "") -> str:
        self.stop()
        tokens = TOKENS | ({"island-1": "the-tokne-of-island-1"} if "typing" in mistake else {})
        _, cert, key = self._ways["wrong" if "certificate" in mistake else "right"]
        other = "another run" in mistake
        run, folder = ("another-run", "other") if other else (RUN, "state")
        for _ in range(3 if other else 1):  # one that was started more often than the run's own
            self.stop()
            self._server = HubServer(
                "127.0.0.1", self._port, run, Timeouts(lease_s=3.0), self._folder / folder,
                access=Access({name: digest(token) for name, token in tokens.items()}), cert=cert, key=key,
            )  # fmt: skip
            self._port = self._server.port
            self._thread = self._server.in_thread()
        assert self._server is not None
        return self._server.url

    def stop(self) -> None:
        if self._server is not None:
            self._server.stop()
            self._thread.join(20)
            self._server = None


@pytest.fixture
def hubs(tmp_path: Path, certificates):
    found = Hubs(tmp_path, certificates)
    yield found
    found.stop()


def island(hubs: Hubs, url: str, folder: Path, number: int, **options: float) -> HubIsland:
    file = folder / f"token-{number}"
    file.touch(0o600)
    file.write_text(TOKENS[f"island-{number}"])
    config = TransportConfig(kind="hub", urls=[url], ca_file=hubs.ca_file, token_file=str(file), streams=2)
    return HubIsland(number, [url], transport_config=config, **options)  # type: ignore[arg-type]


@pytest.mark.timeout(120)
@pytest.mark.parametrize("mistake", MISTAKES)
def test_islands_in_the_run_wait_for_a_hub_to_be_put_right(hubs: Hubs, tmp_path: Path, mistake: str) -> None:
    url = hubs.start()
    islands = [island(hubs, url, tmp_path, i) for i in range(2)]
    together([lambda i=i: (i.join(), i.run(2)) for i in islands])  # type: ignore[misc]
    hubs.start(mistake)
    errors: list[BaseException] = []

    def go_on() -> None:
        try:
            together([lambda i=i: i.run(4) for i in islands])  # type: ignore[misc]
        except BaseException as error:  # noqa: BLE001 - looked at below
            errors.append(error)

    going = threading.Thread(target=go_on, daemon=True)
    going.start()
    deadline = time.monotonic() + 30
    while MISTAKES[mistake] not in str(islands[1].transport.waiting()):
        assert not errors and time.monotonic() < deadline, (errors, islands[1].transport.waiting())
        time.sleep(0.05)
    advice = "restore the token" if "token" in mistake else "restart the hub with its previous settings"
    assert advice in str(islands[1].transport.waiting())
    hubs.start()
    going.join(60)
    assert not errors and not going.is_alive()
    assert [each.statuses for each in islands] == [[(slot, "committed") for slot in range(4)]] * 2
    for each in islands:
        each.transport.leave("done")


@pytest.mark.timeout(60)
@pytest.mark.parametrize("mistake", MISTAKES)
def test_an_island_that_is_not_in_the_run_yet_ends_at_once(hubs: Hubs, tmp_path: Path, mistake: str) -> None:
    newcomer = island(hubs, hubs.start(mistake), tmp_path, 1)
    with pytest.raises(UserError, match=r"island 1|transport\.ca_file"):
        newcomer.join()
    newcomer.transport.leave("failure")


@pytest.mark.timeout(60)
def test_member_exits_resumably_after_its_timeout(hubs: Hubs, tmp_path: Path) -> None:
    url = hubs.start()
    only = island(hubs, url, tmp_path, 1, islands=1, patience_s=2.0)
    only.join()
    only.run(2)
    hubs.start("a typing mistake in a token")
    with pytest.raises(
        Resumable, match=r"waited 2 s \(lighthouse.patience_s\) for the hub: transport.token_file"
    ):
        only.run(3)
    only.transport.leave("failure")
