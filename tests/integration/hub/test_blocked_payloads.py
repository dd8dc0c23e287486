"""An island whose payloads are blocked delays one slot, reports the reason, and rejoins."""

import threading
import time

import pytest

from harness.hub_islands import HubIsland, together
from tests.helpers.hub_proxy import REFUSED, HubProxy, Request
from torchtitan_diloco.hub.core.membership import Timeouts

WAIT_S = 3.0


@pytest.mark.timed
@pytest.mark.timeout(120)
@pytest.mark.parametrize("way", ["PUT", "GET"])
def test_one_slot_waits_for_an_island_whose_payload_does_not_pass(make_hub, way: str) -> None:
    hub = make_hub(rules=Timeouts(wait_s=WAIT_S))
    refusing = threading.Event()

    def decide(request: Request) -> str:
        bulk = request.method == way and "offset=" in request.path
        return REFUSED if bulk and refusing.is_set() else ""

    with HubProxy(hub.port, decide).running() as proxy:
        well, cut = HubIsland(0, [hub.url]), HubIsland(1, [proxy.url])
        together([lambda i=i: (i.join(), i.run(2)) for i in (well, cut)])  # type: ignore[misc]
        refusing.set()
        training = threading.Thread(target=lambda: cut.run(40), daemon=True)
        training.start()
        began = time.monotonic()
        together([lambda: well.run(12)], 60)
        assert time.monotonic() - began < 4 * WAIT_S  # and not as long for each slot
        assert [outcome.participants for outcome in well.outcomes[-8:]] == [(0,)] * 8
        assert "returned 413" in str(cut.transport.waiting())
        refusing.clear()
        deadline = time.monotonic() + 60
        while well.outcomes[-1].participants != (0, 1):
            assert time.monotonic() < deadline, (well.statuses, cut.statuses, cut.transport.waiting())
            time.sleep(0.2)
            well.run(well.state.slot + 1)
        together([lambda: well.run(40)], 60)
        training.join(60)
        assert not training.is_alive() and cut.state.lineage == well.state.lineage
        for island in (well, cut):
            island.transport.leave("done")
