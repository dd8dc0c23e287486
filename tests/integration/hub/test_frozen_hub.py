"""A hub stall longer than the lease drops no islands."""

import threading
import time
from pathlib import Path

import pytest

from harness.hub_islands import HubIsland, together
from tests.helpers.hub_process import HubProcess

ISLANDS, SLOTS = 4, 20


@pytest.mark.timeout(120)
def test_a_hub_that_was_frozen_continues_with_all_its_islands(tmp_path: Path) -> None:
    hub = HubProcess(tmp_path, heartbeat_timeout_s=2.0)
    hub.start()
    islands = [HubIsland(i, [hub.url], ISLANDS) for i in range(ISLANDS)]

    def train(island: HubIsland) -> None:
        while island.state.slot < SLOTS:
            slot = island.state.slot
            island.offer(slot)
            island.settle(slot)
            time.sleep(0.05 * (1 + island.island))

    try:
        together([island.join for island in islands])
        calls = [lambda i=i: train(i) for i in islands]  # type: ignore[misc]
        training = threading.Thread(target=lambda: together(calls), daemon=True)
        training.start()
        for _ in range(2):
            time.sleep(1.0)
            hub.freeze(3.5)
        training.join(60)
        assert [each.statuses for each in islands] == [[(s, "committed") for s in range(SLOTS)]] * ISLANDS
        assert all(len(outcome.participants) == ISLANDS for each in islands for outcome in each.outcomes)
        assert "is gone" not in hub.log.read_text()
        for island in islands:
            island.transport.leave("done")
    finally:
        hub.kill()
