"""Islands of method "diloco" catch up from the hub's result log."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from harness.hub_islands import HubIsland
from harness.threaded_run import serving
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport
from torchtitan_diloco.net.chunks import Unreachable

SIZES = (8192,) * 4
STATE = 8 * sum(SIZES)


def island_at(url: str, number: int) -> HubIsland:
    return HubIsland(number, [url], 1, SIZES, CodecConfig(wire="fp4_e3m0"))


def behind_spool(folder: Path) -> HubIsland:
    config, codec = TransportConfig(kind="spool", dir=str(folder)), CodecConfig(wire="fp4_e3m0")
    return HubIsland(1, [], 1, SIZES, codec, transport_config=config, transport_class=SpoolTransport)


@pytest.mark.parametrize("interrupted", [False, True])
def test_a_slow_joiner_takes_the_state_once_and_stalls_nobody(tmp_path: Path, interrupted: bool) -> None:
    with serving(tmp_path) as hub:
        old, new = island_at(hub.url, 0), island_at(hub.url, 1)
        old.join()
        old.run(4)
        hub._hub.run.log.clear()
        get, moved, cuts = new.transport._connection.get, [], [3] * interrupted

        def slow_get(path: str, into: Any) -> None:
            """Let three sync intervals pass per state downloaded. This would deadlock if a slot awaited the joiner."""
            if cuts == [len(moved)]:
                raise Unreachable(f"cut after {cuts.pop()} tensors")
            get(path, into)
            moved.append(into.nbytes)
            old.run(4 + 12 * sum(moved) // STATE)

        new.transport._connection.get = new.transport.log._get = slow_get
        new.join()
        assert new.state.describe() == old.state.describe() and old.state.slot > 16
        assert sum(moved) == STATE + (old.state.slot - 4) * old.outcomes[0].bytes_received < 1.25 * STATE
        for island in (old, new):
            island.transport.leave("done")


@pytest.mark.parametrize("spool", [False, True])
@pytest.mark.parametrize("damage", ["none", "flipped", "truncated"])
def test_one_missed_slot_costs_one_result_even_after_a_hub_restart(
    tmp_path: Path, damage: str, spool: bool
) -> None:
    with serving(tmp_path) as hub:
        old = island_at(hub.url, 0)
        old.join()
        old.run(5)
        behind = old.state.copy()
        old.run(6)
        old.transport.leave("done")
    for path in (tmp_path / "results").glob("*.bin"):
        data = path.read_bytes()
        path.write_bytes({"none": data, "flipped": data[::-1], "truncated": data[:9]}[damage])
    with serving(tmp_path, spools=[tmp_path / "spool"]) as hub:
        new = behind_spool(tmp_path / "spool") if spool else island_at(hub.url, 1)
        new.state = behind
        (heal,) = new.join().heals
        new.transport.leave("done")
    assert new.state.describe() == old.state.describe()
    assert heal.bytes == (old.outcomes[0].bytes_received if damage == "none" else STATE // 4)


def test_a_spool_island_that_is_behind_gets_the_results_with_its_outcome(tmp_path: Path) -> None:
    with serving(tmp_path, spools=[tmp_path / "spool"]) as hub:
        hub._hub.context.timeouts = replace(hub._hub.context.timeouts, wait_s=2.0)
        old, far = island_at(hub.url, 0), behind_spool(tmp_path / "spool")
        old.join()
        far.join()
        old.run(3)
        far.offer(0)
        assert far.transport.result(0, 60).status == "behind"
        old.transport.leave("done")
    (heal,) = far.transport.heal(far.state).heals  # needs no further message
    far.transport.leave("done")
    assert far.state.describe() == old.state.describe()
    assert heal.bytes == 3 * old.outcomes[0].bytes_received


def test_the_log_is_bounded(tmp_path: Path) -> None:
    with serving(tmp_path, log_size=0.1) as hub:
        island = island_at(hub.url, 0)
        island.join()
        island.run(12)
        island.transport.leave("done")
    assert 0.05 * STATE < sum(path.stat().st_size for path in tmp_path.glob("results/*.bin")) <= 0.1 * STATE


@pytest.mark.parametrize(
    ("step", "lease_s"), [(0, 3.0), (1, 3600.0)], ids=["started together", "joined late"]
)
def test_slots_continue_while_a_joiner_compiles(tmp_path: Path, step: int, lease_s: float) -> None:
    with serving(tmp_path, lease_s=lease_s) as hub:
        old, new = island_at(hub.url, 0), island_at(hub.url, 1)
        old.join()
        old.transport.progress(step)
        old.transport._session.heartbeat()
        new.join()
        old.run(3)
        new.run(3)
        assert new.statuses == [(0, "behind")]
        for island in (old, new):
            island.offer(3)
        for island in (old, new):
            assert island.settle(3).participants == (0, 1)
            island.transport.leave("done")
