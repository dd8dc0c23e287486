"""Hub stalls do not count towards timeouts."""

from tests.helpers.hub_requests import Clock, a_hub, a_run, merge
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import ActiveClock


def run(hub: Hub, clock: Clock, seconds: float) -> list[int]:
    """Islands that are given up while the hub runs for so long."""
    lost = []
    for _ in range(round(4 * seconds)):
        clock.t += 0.25
        lost += [seat.member.island for seat in hub.tick()]
    return lost


def test_hub_stall_does_not_count_towards_timeouts() -> None:
    clock = Clock()
    hub = a_hub(ActiveClock(clock), wait_s=8.0)
    a, b = a_run(hub)
    a.say(0)
    a.send(0)
    assert run(hub, clock, 3.0) == []
    clock.t += 3600.0  # frozen: nobody was heard, and nobody is to blame
    assert run(hub, clock, 1.75) == []
    a.beat()
    b.beat()
    assert run(hub, clock, 3.0) == [] and not merge(hub)
    a.beat()
    assert run(hub, clock, 2.5) == [1]  # 5.25 s of silence that the hub was there for
