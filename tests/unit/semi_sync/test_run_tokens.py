"""The estimate of a run's tokens between merges and in an outage."""

import json

import pytest

from torchtitan_diloco.outer.slots import ENDLESS, SlotClock
from torchtitan_diloco.semi_sync.data.run_tokens import MergedTokens, RunTokens
from torchtitan_diloco.store.migrations.run_tokens import run_tokens_of

EVERY = 8


class Run:
    """Merges slots at a given rate, and follows them with an estimate."""

    def __init__(self, fragments):
        self.clock = SlotClock(EVERY, ENDLESS, fragments)
        self.estimate = RunTokens([1] * fragments, islands=2)
        self.trained = [0]  # by step
        self.merged = [0] * fragments
        self.slot = 0

    def train(self, steps, rate):
        for _ in range(steps):
            self.trained.append(self.trained[-1] + rate)

    def merge(self):
        self.merged[self.clock.fragment_of(self.slot)] = self.trained[self.clock.due(self.slot)]
        self.slot += 1
        self.estimate.follow(self.clock, MergedTokens(tuple(self.merged), self.slot))

    def train_and_merge(self, intervals, rate):
        self.train(intervals * EVERY, rate)
        while self.clock.due(self.slot) < len(self.trained):
            self.merge()

    def error(self):
        return self.estimate.estimate(len(self.trained) - 1, [0] * len(self.merged)) - self.trained[-1]


@pytest.mark.parametrize("fragments", [1, 4])
@pytest.mark.parametrize("before, after", [(90, 10), (10, 40)], ids=["a site leaves", "sites join"])
def test_an_outage_continues_at_the_rate_of_the_last_two_intervals(fragments, before, after):
    run = Run(fragments)
    run.train_and_merge(20, before)
    run.train_and_merge(2, after)
    run.train(100, after)
    assert run.error() == 0


def test_the_estimate_holds_while_the_fragments_merge_an_outage_one_by_one():
    run = Run(4)
    run.train_and_merge(3, 10)
    run.train(10 * EVERY, 10)
    run.slot += 9 * 4  # the empty slots
    for _ in range(4):
        run.merge()
        assert run.error() == 0


def test_one_burst_of_late_deltas_does_not_change_the_rate():
    run = Run(1)
    run.train_and_merge(3, 10)
    run.train_and_merge(1, 200)
    run.train(EVERY, 10)
    assert run.error() == 0


def test_a_delta_that_is_sent_late_counts_from_its_step():
    run = Run(1)
    run.train_and_merge(3, 10)
    run.train(50, 10)
    run.estimate.follow(run.clock, MergedTokens((run.trained[-1],), run.slot + 1), sent_at=3 * EVERY + 50)
    assert run.error() == 0


def test_all_islands_are_alike_until_the_first_merge():
    assert Run(2).estimate.estimate(3, [30, 30]) == 60


def test_a_checkpoint_keeps_the_estimate():
    run = Run(4)
    run.train_and_merge(9, 90)
    run.train_and_merge(2, 10)
    state = json.loads(json.dumps(run.estimate.state()))
    run.estimate = RunTokens([1] * 4, islands=2)
    run.estimate.restore(state)
    run.train(30, 10)
    assert run.error() == 0


@pytest.mark.parametrize("fragments", [1, 4])
def test_a_checkpoint_of_an_earlier_release_continues_at_the_mean_rate(fragments):
    run = Run(fragments)
    run.train_and_merge(5, 10)
    outer = {"slot": run.slot, "fragments": [{"tokens": tokens} for tokens in run.merged]}
    run.estimate = RunTokens([1] * fragments, islands=2)
    run.estimate.restore(run_tokens_of({"own": {}, "outer": outer}, run.clock.due))
    run.train(30, 10)
    assert run.error() == 0
