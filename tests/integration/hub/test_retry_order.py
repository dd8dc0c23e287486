"""After an outage, an island announces its open slots in order."""

import threading

from harness.hub_islands import HubIsland
from torchtitan_diloco.net.chunks import Unreachable


def test_a_later_slot_does_not_overtake_one_that_is_backing_off(make_hub, monkeypatch):
    island = HubIsland(0, [make_hub().url], islands=1, sizes=(10, 10))
    island.join()
    ask, failures, backing_off = island.transport._connection.ask, [], threading.Event()

    def flaky(method, path, *args, **kwargs):
        if path == "/slots/0/header" and len(failures) < 4:
            failures.append(path)
            if len(failures) == 2:
                backing_off.set()
            raise Unreachable("connection refused")
        return ask(method, path, *args, **kwargs)

    monkeypatch.setattr(island.transport._connection, "ask", flaky)
    island.offer(0)
    assert backing_off.wait(60)
    island.offer(1)
    assert [island.settle(slot).status for slot in (0, 1)] == ["committed", "committed"]
    island.transport.leave("done")
