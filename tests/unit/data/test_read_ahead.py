"""Reading ahead moves the reads off the training thread, and changes neither the batches nor the positions."""

import threading
from contextlib import nullcontext

import numpy as np
import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.data.corpus import Sequences, read_mixed
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.data.reading.walk import LeaseWalk, ReadAhead, Walk
from torchtitan_diloco.errors import Absent
from torchtitan_diloco.outer.samples.leases import END, LeaseName

ISLAND_BATCH, FIRST, COUNT, PER_STEP = 6, 2, 2, 3
SOURCES = [Source.cut(digit * 64, 101, shards=4, seed=1, weight=int(digit)) for digit in "12"]


class Numbers:
    """Samples that hold their own ids. It counts those that the main thread reads, and fails while ``is_absent``."""

    def __init__(self, offset: int) -> None:
        self.offset = offset
        self.waited_for = 0
        self.is_absent = False
        self.failed = threading.Event()

    def read(self, ids):
        if self.is_absent:
            self.failed.set()
            raise Absent("the file is missing")
        if threading.current_thread() is threading.main_thread():
            self.waited_for += len(ids)
        values = np.repeat(ids[:, None] + self.offset, 4, axis=1)
        return Sequences(values, values + 1, values + 2)


def corpora() -> list[Numbers]:
    return [Numbers(0), Numbers(1000)]


def streams(position: int = 0) -> Walk:
    walk = Walk(SOURCES, ISLAND_BATCH, phase=1)
    walk.assign(dict.fromkeys(walk.positions(), position))
    return walk


def spans(position: int) -> dict[str, tuple[int, int]]:
    """Each source has a short lease, and then an endless one."""
    return {
        str(LeaseName(source.name, 0b1111, begin, 0, 0, 0)): span
        for source in SOURCES
        for begin, span in ((0, (position, 20)), (40, (0, END)))
    }


def leases() -> LeaseWalk:
    walk = LeaseWalk(SOURCES, ISLAND_BATCH, phase=1)
    walk.assign(spans(0))
    return walk


def assert_same_batches(reader: ReadAhead, walk, plain, batches: int, per_step: int = PER_STEP) -> None:
    for _ in range(batches):
        sources, ids, _ = plain.next_batch(FIRST, COUNT)
        np.testing.assert_array_equal(reader.next_batch(walk, per_step), read_mixed(corpora(), sources, ids))
        assert walk.positions() == plain.positions()


@pytest.mark.parametrize("make_walk", [streams, leases])
def test_the_training_thread_reads_only_the_first_step(make_walk):
    samples = corpora()
    assert_same_batches(ReadAhead(samples, FIRST, COUNT), make_walk(), make_walk(), 30 * PER_STEP)
    assert sum(each.waited_for for each in samples) == PER_STEP * COUNT


@pytest.mark.parametrize("before", [PER_STEP, PER_STEP + 1])
@pytest.mark.parametrize(
    "make_walk, change",
    [
        (streams, lambda walk: walk.assign(streams(7).positions())),
        (streams, lambda walk: walk.weigh({SOURCES[1].name: 0.0})),
        (leases, lambda walk: walk.assign(spans(15))),
        (leases, lambda walk: walk.weigh({SOURCES[1].name: 0.0})),
    ],
)
def test_a_change_applies_to_the_next_batch_although_that_was_read_ahead(make_walk, change, before):
    samples, walk, plain = corpora(), make_walk(), make_walk()
    reader = ReadAhead(samples, FIRST, COUNT)
    assert_same_batches(reader, walk, plain, before)
    change(walk)
    change(plain)
    assert_same_batches(reader, walk, plain, 4 * PER_STEP)
    assert sum(each.waited_for for each in samples) <= 2 * PER_STEP * COUNT


@pytest.mark.parametrize("is_restored", [True, False])
def test_a_missing_file_matters_only_if_it_is_missing_when_its_samples_are_due(is_restored):
    class Vanishing(Numbers):
        def read(self, ids):
            sequences = super().read(ids)
            self.is_absent = not self.failed.is_set()
            return sequences

    corpus = Vanishing(0)
    walk, plain = (Walk(SOURCES[:1], ISLAND_BATCH) for _ in range(2))
    reader = ReadAhead([corpus], FIRST, COUNT)
    assert_same_batches(reader, walk, plain, 1, per_step=1)
    assert corpus.failed.wait(HANG_S)
    corpus.is_absent = not is_restored
    with nullcontext() if is_restored else pytest.raises(Absent, match="the file is missing"):
        assert_same_batches(reader, walk, plain, 2, per_step=1)
