"""The exchange benchmark still fits the internals that it times."""

from benchmarks.exchange import sides
from benchmarks.exchange_sides import Shape


def test_a_slot_is_timed_in_all_its_parts():
    with sides(["fp32"], Shape(layers=1)) as (side,):
        slot = side.turn()
    assert slot.sent == 4 * side.numel
    assert len(slot.parts) == 4 and all(seconds > 0 for seconds in slot.parts.values()), slot.parts
