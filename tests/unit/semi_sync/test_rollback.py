"""Rollbacks through the production hub and islands, on a virtual clock. The anchor counts the steps that it holds."""

import json
from functools import partial

import numpy as np
import pytest

from harness.sites import virtual_network
from tests.helpers.counting_sites import TOKENS, Counting, Fleet
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.outer.history.rollback import rollbacks_of, rolled_back
from torchtitan_diloco.store.amendment_requests import ask, asked
from torchtitan_diloco.store.outer_state import write_outer
from torchtitan_diloco.store.rollbacks import read_snapshot, write_request

STEPS = 96
METHODS = {
    "blocking": {"method": "diloco", "fragments": 1, "overlap": 0},
    "streaming": {"method": "diloco"},
    "rebase": {"method": "diloco", "overlap": 5, "apply": "rebase"},
    "local_sgd": {"method": "local_sgd", "fragments": 1, "overlap": 0},
    "decoupled": {"method": "decoupled"},
}
POISON = 3  # coordinate that only steps of the discarded history change


class Run:
    """Two sites, whose steps between ``spike`` and the rollback poison the model."""

    def __init__(self, network, folder, monkeypatch, **settings):
        self.network, self.clock, self.folder = network, network.clock, folder
        self.fleet = Fleet(network, folder, [1.0, 1.0], STEPS, **settings)
        self.sites, self.states, self.targets = self.fleet.sites, [], []
        network.store.save = partial(self._remember, type(network.store).save)
        self.spike, learner = 30, type(self.sites[0].learner)

        def train(this, step, train=learner.train):
            if step > self.spike and not self.sites[this.island].method.rollbacks:
                for weight in this.model:
                    weight.data[POISON] += 1
            return train(this, step)

        monkeypatch.setattr(learner, "train", train)

    def _remember(self, save, run, at_once=False):
        save(self.network.store, run, at_once)
        self.states.append((run.step, run.state))

    @property
    def state(self):
        return self.network.hub.run.state

    def _rolled_back(self, step, skip):
        at, target = next(each for each in reversed(self.states) if each[0] <= step)
        self.targets.append(target)
        ends = [self.state.positions] if skip else []
        return target, rolled_back(target.describe(), at, self.state.rollbacks, skip_to=ends)

    def at_hub(self, step, skip=False):
        target, description = self._rolled_back(step, skip)
        state = target.copy()
        state.positions, state.rollbacks = description["positions"], rollbacks_of(description)
        self.network.store.journal.clear()
        self.network.hub.roll_back(state)
        self.network.changes += 1

    def by_request(self, step, skip=False):
        target, description = self._rolled_back(step, skip)
        write_outer(self.folder / "snapshot", {"outer": target.describe()}, target.tensors())
        write_request(self.folder, read_snapshot(self.folder / "snapshot", step), description)

    def events(self, island, kind):
        lines = (self.folder / f"island-{island}" / "events.jsonl").read_text().splitlines()
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def check(self, rollbacks=1):
        """The final model holds nothing of the discarded history, and the books agree with it."""
        assert len(self.state.rollbacks) == rollbacks
        assert [fragment.anchor[POISON] for fragment in self.state.states] == [0] * len(self.state.states)
        for site in self.sites:
            assert site.done and site.method.outer.describe() == self.state.describe()
        report = audit_run([self.folder])
        assert report.ok, report.problems
        rows = self.fleet.status()["islands"]
        for row, site in zip(rows, self.sites, strict=True):
            assert row["tokens_merged"] + row["tokens_lost"] == row["tokens_trained"] == site.trained
        merged = np.mean([fragment.tokens for fragment in self.state.states])
        assert sum(row["tokens_merged"] for row in rows) == pytest.approx(merged, abs=1)
        assert any(row["tokens_lost_by_cause"].get("rollback") for row in rows)
        return report.epochs[0]


@pytest.fixture(
    params=[name if name == "decoupled" else pytest.param(name, marks=pytest.mark.slow) for name in METHODS]
)
def run(request, tmp_path, monkeypatch):
    with virtual_network() as network:
        yield Run(network, tmp_path, monkeypatch, **METHODS[request.param])


WAYS = pytest.mark.parametrize("way", [Run.at_hub, pytest.param(Run.by_request, marks=pytest.mark.slow)])


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("way", [Run.at_hub, Run.by_request])
def test_training_islands_follow_without_a_restart(run, way):
    run.clock.at(60, partial(way, run, 24))
    assert run.fleet.run() == ["done", "done"]
    samples = run.check()
    assert samples.lost == 0 and samples.consumed > 1.7 * STEPS
    for island, site in enumerate(run.sites):
        assert site.jobs == 1 and site.trained > (STEPS + 25) * TOKENS
        assert [event["to"] for event in run.events(island, "rewind")] == [24]
        assert not run.events(island, "error")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["streaming", "decoupled"])
@pytest.mark.parametrize("way", [Run.at_hub, Run.by_request])
def test_nothing_of_the_discarded_history_returns_from_the_error_feedback(method, way, tmp_path, monkeypatch):
    codec = CodecConfig(wire="topk", density=1e-4, error_feedback=True, error_decay=0.95, result="exact")
    with virtual_network() as network:
        run = Run(network, tmp_path, monkeypatch, codec=codec, **METHODS[method])
        poisoned = []

        def roll_back():
            residuals = run.sites[0].method.loop.session.wire.residuals().values()
            poisoned.extend(bool(residual[POISON]) for residual in residuals)
            way(run, 24)

        run.clock.at(60, roll_back)
        assert run.fleet.run() == ["done", "done"] and any(poisoned)
        run.check()


@pytest.mark.ci
@WAYS
def test_skipped_samples_are_lost_and_none_is_read_twice(run, way):
    run.clock.at(60, partial(way, run, 24, skip=True))
    run.fleet.run()
    samples, skipped = run.check(), run.state.rollbacks[0].positions
    assert samples.lost == sum(skipped.values()) - sum(run.targets[0].positions.values()) > 40
    assert {lost.cause for lost in samples.ranges} == {"skipped by the rollback to step 24"}
    assert samples.consumed + samples.lost == sum(run.state.positions.values())


@pytest.mark.ci
@WAYS
def test_a_queued_island_with_more_tokens_follows_and_its_stopped_deltas_are_dropped(run, way):
    def queued():
        run.sites[1].run_job(70)
        run.clock.sleep(25)
        return run.sites[1].run_job()

    run.clock.at(78, partial(way, run, 16))
    assert run.fleet.run(run.sites[0].run_job, queued) == ["done", "done"]
    run.check()
    assert list((run.folder / "island-1" / "forks").iterdir())


@pytest.mark.ci
@pytest.mark.parametrize("apply", ["overwrite", "rebase"])
def test_a_rollback_to_a_stop_with_a_landed_slot_blames_no_stop(apply, tmp_path, monkeypatch):
    with virtual_network() as network:
        run = Run(network, tmp_path, monkeypatch, method="diloco", overlap=3, apply=apply)
        run.fleet.run(*(partial(site.run_job, 13.5) for site in run.sites))
        assert all(site.method.loop.flights[0].has_landed for site in run.sites)
        run.states.append((14, run.state.copy()))  # the islands then keep their checkpoints
        stopped = [(site._saved, site.learner) for site in run.sites]
        run.fleet.run(*(partial(site.run_job, 30) for site in run.sites))
        run.by_request(14)
        for site, checkpoint in zip(run.sites, stopped, strict=True):
            site._saved, site.learner = checkpoint
        run.fleet.run()
        run.check()
        for row in run.fleet.status()["islands"]:
            assert set(row["tokens_lost_by_cause"]) - {"overwrite"} == {"rollback"}


@pytest.mark.ci
def test_the_discarded_history_loses_at_a_hub_that_has_lost_its_folder(run):
    run.clock.at(75, partial(run.at_hub, 16))
    run.fleet.run(partial(run.sites[0].run_job, 95), partial(run.sites[1].run_job, 70))
    run.network.store.saved = None
    run.network.start_hub()

    def later():
        run.clock.sleep(12)
        return run.sites[0].run_job()

    assert run.fleet.run(later, run.sites[1].run_job) == ["done", "done"]
    run.check()


@pytest.mark.ci
@WAYS
def test_a_finished_run_is_trained_again(run, way):
    run.fleet.run()
    way(run, 24)
    for site in run.sites:
        site.done = False
    assert run.fleet.run() == ["done", "done"]
    run.check()


@pytest.mark.slow
def test_a_second_rollback_goes_further_back_and_undoes_the_first_ones_skip(run):
    run.clock.at(50, partial(run.at_hub, 24, skip=True))
    run.clock.at(80, partial(run.by_request, 8))
    run.fleet.run()
    assert run.check(rollbacks=2).lost == 0


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.0, 1.3, 5.0])
@pytest.mark.parametrize("fault", ["kill", "drain", "hub"])
def test_a_rollback_survives_an_interruption(run, fault, delay_s):
    def interrupt():
        if fault == "hub":
            run.network.kill_hub()
            run.clock.at(run.clock.now + 3, run.network.start_hub)
        for site in run.sites if fault != "hub" else ():
            site.kill() if fault == "kill" else site.method.setup.drain.request("signal")

    def chain(site):
        while site.run_job() != "done":
            run.clock.sleep(7)

    run.clock.at(60, partial(run.by_request, 24))
    run.clock.at(60 + delay_s, interrupt)
    run.fleet.run(*(partial(chain, site) for site in run.sites))
    run.check()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["streaming", "decoupled"])
def test_a_run_whose_token_budget_is_spent_gets_it_back(method, tmp_path, monkeypatch):
    with virtual_network() as network:
        run = Run(network, tmp_path, monkeypatch, tokens=160 * TOKENS, **METHODS[method])
        run.fleet.run()
        run.at_hub(24)
        assert run.fleet.run() == ["done", "done"]
        run.check()
        assert run.state.merged_tokens == pytest.approx(160 * TOKENS, rel=0.1)


@pytest.mark.slow
def test_an_amendment_of_the_discarded_history_is_not_adopted_again(run):
    run.clock.at(35, partial(ask, run.folder / "island-0", "1", {"semi_sync.sync_every": 16}))
    run.clock.at(70, partial(run.at_hub, 24))
    run.fleet.run()
    run.check()
    assert run.events(1, "amend") and not run.state.amendments and not asked(run.folder / "island-0")


@pytest.mark.ci
def test_the_first_step_after_a_rollback_has_the_earlier_mixture(run, monkeypatch):
    learner = type(run.sites[0].learner)
    weights = {}  # by loader
    amended = {False: set(), True: set()}  # by whether the island has followed the rollback

    def train(this, step, train=learner.train):
        method = run.sites[this.island].method
        amended[bool(method.rollbacks)].add(bool(weights.get(method.setup.feed)))
        return train(this, step)

    monkeypatch.setattr(Counting, "weigh", lambda feed, given: weights.update({feed: given}), raising=False)
    monkeypatch.setattr(learner, "train", train)
    run.clock.at(35, partial(ask, run.folder / "island-0", "1", {"data.sources.weight": [2.0]}))
    run.clock.at(70, partial(run.at_hub, 24))
    run.fleet.run()
    assert amended == {False: {False, True}, True: {False}}


@pytest.mark.slow
def test_token_counts_are_interpolated_beyond_the_accounts_memory(tmp_path, monkeypatch):
    with virtual_network() as network:
        run = Run(network, tmp_path, monkeypatch, sync_every=2, **METHODS["blocking"])
        run.clock.at(100, partial(run.at_hub, 22))
        run.fleet.run()
        run.check()
