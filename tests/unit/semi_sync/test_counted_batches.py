"""A loader that cannot seek continues after the batches that its run has merged, or stops."""

from dataclasses import replace
from itertools import count, islice

import pytest

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.assignment import UNCOUNTED, Series, is_counted
from torchtitan_diloco.semi_sync.data.counted import SKIPPED_AT_ONCE, CountedBatches, Parts

PARTS = 4


class Numbers:
    """Yields lists of the numbers ``part``, ``part + PARTS`` and so on."""

    def __init__(self, part, rows):
        self.numbers = count(part, PARTS)
        self.rows = rows

    def __iter__(self):
        while True:
            yield list(islice(self.numbers, self.rows))


def job(ranks=1, rows=1, seq_len=8, **options):
    """Return the batches of each rank of island 1."""
    every = []
    for rank in range(ranks):
        loaders = {part: Numbers(part, rows) for part in range(rank % PARTS, PARTS, ranks)}
        batches = CountedBatches(1)
        parts = Parts(loaders=loaders, count=PARTS, rank=rank, ranks=ranks, rows=rows, seq_len=seq_len)
        batches.open(parts, **options)
        every.append(batches)
    return every


def read(every, steps):
    return [number for batches in every for batch in islice(batches, steps) for number in batch]


def positions_after(steps, **options):
    (batches,) = job(**options)
    read([batches], steps)
    return batches.positions()


@pytest.mark.parametrize("first, then", [(1, 4), (4, 1), (3, 2), (2, 6), (7, 3)])
@pytest.mark.parametrize("rows", [2, 3])
def test_a_purged_island_repeats_nothing_on_other_ranks_or_with_another_batch_size(first, then, rows):
    earlier = job(first, rows=2)
    before = read(earlier, 41)
    assert len({str(batches.positions()) for batches in earlier}) == 1
    assert sum(earlier[0].positions().values()) == len(before)
    later = job(then, rows=rows)
    for batches in later:
        batches.peek()
        batches.follow(earlier[0].positions())
    after = read(later, 200)
    assert len({*before, *after}) == len(before) + len(after)
    assert len(set(range(max(before))) - {*before, *after}) <= (rows != 2) * PARTS * (rows - 1)


def test_a_new_island_trains_on_the_batch_that_it_has_peeked_at():
    (batches,) = job()
    assert batches.peek() == [0]
    batches.follow({Series(0, 0, "1x4x8x1").stream(0): 5})
    assert read([batches], 3) == [0, 1, 2]


def test_a_loader_never_goes_back():
    (batches,) = job()
    read([batches], 8)
    batches.follow(positions_after(4))
    assert read([batches], 1) == [8]


def test_the_next_job_continues_an_interrupted_skip():
    merged = positions_after(400)
    (batches,) = job()
    batches.follow(merged)
    batches.catch_up(iter([False, True]).__next__)
    assert batches.behind() == 100 - SKIPPED_AT_ONCE
    (resumed,) = job(step=7, has_state=True)
    resumed.restore(batches.state())
    resumed.follow(merged)
    assert resumed.behind() == batches.behind()


@pytest.mark.parametrize(
    "positions, has_uncounted_work, why",
    [
        (positions_after(4, seq_len=16), False, "split otherwise"),
        (positions_after(4, step=100, has_state=True), False, "only its own latest checkpoint"),
        ({}, True, "only its own latest checkpoint"),
    ],
)
def test_a_position_that_cannot_be_restored_stops_the_job_unless_it_may_restart(
    positions, has_uncounted_work, why
):
    with pytest.raises(UserError, match=f"{why}.*exclude_from_loading"):
        job()[0].follow(positions, has_uncounted_work=has_uncounted_work)
    (allowed,) = job(may_restart=True)
    assert not allowed.follow(positions, has_uncounted_work=has_uncounted_work)
    assert read([allowed], 6) == list(range(6))
    (purged,) = job()
    purged.follow(positions | allowed.positions())
    assert min(read([purged], 4)) == 6


def test_a_site_without_its_checkpoint_takes_the_parts_of_a_job_with_other_ranks():
    def divide(parts):
        return Parts(loaders={n: count(n, parts) for n in range(parts)}, count=parts, divide=divide)

    batches = CountedBatches(1)
    batches.open(replace(divide(1), seq_len=8))
    assert batches.follow(positions_after(12))
    assert list(islice(batches, 4)) == [12, 13, 14, 15]
    assert batches.positions() == positions_after(16)


@pytest.mark.parametrize("options", [{"may_restart": True}, {"has_state": True}], ids=["restart", "upgrade"])
def test_a_job_that_repeats_a_killed_one_skips_what_that_has_merged(options):
    merged = positions_after(40) | positions_after(8, step=100, **options)
    (batches,) = job(step=100, **options)
    batches.follow(merged)
    assert read([batches], 1) == [8]


def test_a_saved_state_with_another_sequence_length_is_no_longer_counted_from_the_beginning():
    (before,) = job()
    read([before], 8)
    (batches,) = job(seq_len=16, step=8, has_state=True)
    batches.restore(before.state())
    assert batches.follow(before.positions()) and not batches.behind()
    assert not is_counted(batches.positions()) and UNCOUNTED in next(iter(batches.positions()))
