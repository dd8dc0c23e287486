"""Paired timings cancel the machine's drift, and their interval holds the median."""

from benchmarks import paired


def test_both_sides_go_first_equally_often_and_steady_drift_cancels():
    turns = [side for pair in paired.order_of_turns(64) for side in pair]
    assert all(sorted(pair) == [0, 1] for pair in paired.order_of_turns(64))
    positions = [[i for i, side in enumerate(turns) if side == s] for s in (0, 1)]
    assert sum(positions[0]) == sum(positions[1])


def test_the_interval_holds_the_median_and_narrows_with_more_pairs():
    few = [0.9, 0.95, 1.0, 1.05, 1.1]
    low, high = paired.interval(few)
    assert low <= 1.0 <= high
    narrow_low, narrow_high = paired.interval(few * 40)
    assert narrow_high - narrow_low < high - low
