"""Authentication and validation of spool messages, without a mirror."""

import contextlib
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness.hub_islands import RUN, HubIsland, together
from tests.helpers.disks import delete
from tests.helpers.island_crash import kill
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net.tokens import digest

TOKENS = [f"the-token-of-island-{i}" for i in range(2)]


class Quick(SpoolTransport):
    notes_s = 0.3


@pytest.fixture
def spool(tmp_path: Path) -> Path:
    return tmp_path / "spool"


@pytest.fixture
def hub(make_hub: Callable[..., HubServer], tmp_path: Path, spool: Path) -> HubServer:
    return make_hub(folder=tmp_path / "state", spools=[spool], rules=Timeouts(lease_s=1.0, wait_s=60.0))


def behind(spool: Path, island: int = 1, token_file: str = "", **options: Any) -> HubIsland:
    config = TransportConfig(kind="spool", dir=str(spool), token_file=token_file)
    return HubIsland(island, [], transport_config=config, transport_class=Quick, **options)


def token_file(folder: Path, token: str) -> str:
    file = folder / f"{token}.token"
    file.write_text(token)
    file.chmod(0o600)
    return str(file)


def whole(island: HubIsland, slots: int) -> Callable[[], None]:
    return lambda: (island.join(), island.run(slots))[1]


def test_a_running_hub_serves_a_new_folder_that_a_pattern_matches(make_hub, spool: Path) -> None:
    near = HubIsland(0, [make_hub(spools=[spool / "*"]).url])
    together([whole(near, 2), whole(behind(spool / "new-site"), 2)], 60)
    assert [outcome.participants for outcome in near.outcomes] == [(0, 1)] * 2
    assert [folder.name for folder in spool.iterdir()] == ["new-site"]


def test_only_who_has_an_islands_token_speaks_for_it(make_hub, tmp_path: Path, spool: Path) -> None:
    access = Access({f"island-{i}": digest(token) for i, token in enumerate(TOKENS)})
    hub = make_hub(access=access, spools=[spool])
    files = [token_file(tmp_path, token) for token in TOKENS]
    near = HubIsland(0, [hub.url], transport_config=TransportConfig(urls=[hub.url], token_file=files[0]))
    far = behind(spool, token_file=files[1])
    together([whole(near, 3), whole(far, 3)], 60)
    # Each has its own incarnation, so that none reads the refusal of an earlier one.
    for number, wrong in enumerate(("", token_file(tmp_path, "some-other-token"), files[0])):
        with pytest.raises(UserError, match=r"^transport\.token_file .* that hub\.tokens has for island-1$"):
            behind(spool, token_file=wrong, incarnation=f"intruder{number}", started=1e9).join()
    together([lambda i=i: i.run(6) for i in (near, far)], 60)
    assert [outcome.participants for outcome in near.outcomes] == [(0, 1)] * 6
    messages = []
    for path in spool.rglob("*.json"):
        with contextlib.suppress(FileNotFoundError):  # each heartbeat deletes the previous one
            messages.append(path.read_text())
    assert messages and not any(token in message for token in TOKENS for message in messages)
    for island in (near, far):
        island.transport.leave("done")


def test_a_restart_behind_a_spool_is_let_in_though_its_node_has_an_earlier_time(
    hub: HubServer, spool: Path
) -> None:
    near, killed = HubIsland(0, [hub.url]), behind(spool, started=1000.0)
    together([whole(near, 3), whole(killed, 3)], 60)
    kill(killed.transport)
    again = behind(spool, started=700.0, incarnation="b")
    again.join()
    while 1 not in hub._hub.membership.members:  # its admission is on its way
        time.sleep(0.05)
    together([lambda i=i: i.run(6) for i in (near, again)], 60)  # type: ignore[misc]
    assert near.outcomes[-1].participants == (0, 1)
    for island in (near, again):
        island.transport.leave("done")


def test_old_files_do_not_bring_back_an_island_that_has_left(tmp_path: Path, spool: Path) -> None:
    """A copy of all that it has written comes once the hub was started anew."""
    up, kept, over, port = spool / "up" / RUN, tmp_path / "kept", threading.Event(), 0
    kept.mkdir()

    def copy() -> None:
        while not over.wait(0.005):
            for path in up.glob("[!.]*"):
                if not (kept / path.name).exists():
                    with contextlib.suppress(FileNotFoundError):  # it is deleted at this moment
                        shutil.copy(path, tmp_path / "part")
                        (tmp_path / "part").rename(kept / path.name)

    def start() -> tuple[HubServer, threading.Thread]:
        rules = Timeouts(lease_s=1.0, wait_s=60.0)
        server = HubServer("127.0.0.1", port, RUN, rules, tmp_path / "state", spools=[spool])
        return server, server.in_thread()

    copying = threading.Thread(target=copy)
    copying.start()
    hub, thread = start()
    port = hub.port
    near, left = HubIsland(0, [hub.url]), behind(spool)
    together([whole(near, 3), whole(left, 3)], 60)
    left.transport.leave("drain")
    near.run(4)
    over.set()
    copying.join()
    hub.stop()
    thread.join()
    hub, thread = start()
    for path in kept.iterdir():
        if not path.name.startswith("leave"):  # of a time at which it was in the run
            shutil.copy(path, up / ".part")
            (up / ".part").rename(up / path.name)
    near.run(5)
    time.sleep(1.0)
    together([lambda: near.run(8)], 30)
    assert [outcome.participants for outcome in near.outcomes[3:]] == [(0,)] * 5
    near.transport.leave("done")
    hub.stop()
    thread.join()


def test_a_spool_that_is_deleted_in_the_middle_is_made_again(hub: HubServer, spool: Path) -> None:
    islands = [HubIsland(0, [hub.url]), behind(spool)]
    together([whole(island, 3) for island in islands], 60)
    delete(spool)
    together([lambda i=i: i.run(6) for i in islands], 60)
    assert islands[0].outcomes[-1].participants == (0, 1)
    for island in islands:
        island.transport.leave("done")
