"""Hub workers apply amended outer optimizer settings."""

from dataclasses import replace
from pathlib import Path

from harness.hub_islands import HubIsland
from tests.integration.hub.conftest import MakeHub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.workers.process import PoolConfig
from torchtitan_diloco.outer.history.amendments import LR, MOMENTUM


def digests(url: str, asked: dict) -> list[str]:
    """Of four slots over two fragments; the first one adopts the amendments."""
    island = HubIsland(0, [url], 1, (10, 20))
    island.join()
    offer, found = island.transport.offer, []
    island.transport.offer = lambda header, *rest: offer(
        replace(header, asked={} if header.slot else asked), *rest
    )
    try:
        for slot in range(4):
            island.offer(slot)
            outcome = island.transport.result(slot, 60.0)
            assert outcome is not None and outcome.status == "committed", outcome
            outcome.apply(island.state, slot % 2)
            island.transport.publish(island.state)
            found.append(island.state.states[slot % 2].digest)
    finally:
        island.transport.leave("done")
    return found


def test_digests_are_the_same_with_and_without_workers(make_hub: MakeHub, tmp_path: Path) -> None:
    asked, rules = {"1": {LR: [0.7, 0.2], MOMENTUM: [0.9, 0.5]}}, Timeouts(lease_s=60.0)
    original, amended = digests(make_hub(rules=rules).url, {}), digests(make_hub(rules=rules).url, asked)
    assert [a == b for a, b in zip(original, amended, strict=True)] == [True, True, False, False]
    assert digests(make_hub(rules=rules, folder=tmp_path, pool=PoolConfig(1)).url, asked) == amended
