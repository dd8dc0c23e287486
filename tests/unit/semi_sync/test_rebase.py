"""With ``semi_sync.apply = "rebase"``, every trained step reaches the model once. The models count their steps."""

from functools import partial
from pathlib import Path

import pytest
import torch

from harness.events import events
from harness.sites import virtual_network
from tests.helpers.amended_run import STEPS, AmendedRun
from tests.helpers.counting_sites import TOKENS, Counting, Fleet
from tests.helpers.restored_islands import together
from tests.helpers.tiers import slow
from tests.unit.semi_sync.test_outage import MEAN, founded, hub, values  # noqa: F401 - hub is a fixture
from tests.unit.semi_sync.test_withholding import Scripted
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.core.slot import MergeJob

QUICKSTART = Path(__file__).parents[3] / "train_configs" / "quickstart.toml"
SETTING = "semi_sync.apply"

pytestmark = pytest.mark.ci


@pytest.fixture
def fleet_of(tmp_path):
    """By default H = 8 and P = 2: fragment 0 is sent after the steps 4, 12, 20 and so on, and applied three steps later."""

    def make(islands=2, steps=32, **settings):
        settings = {"method": "diloco", "overlap": 3, "apply": "rebase"} | settings
        return Fleet(network, tmp_path, [1.0] * islands, steps, **settings)

    with virtual_network() as network:
        yield make


def assert_one_model(fleet):
    """The islands' final weights are the hub's anchors, and the audit has no objection."""
    states = fleet.network.hub.run.state.states
    for site in fleet.sites:
        assert site.done
        assert [state.digest for state in site.method.outer.states] == [state.digest for state in states]
        for weight, state in zip(site.learner.model, states, strict=True):
            assert torch.equal(weight.data, state.anchor)
    assert audit_run([fleet.folder]).problems == []


def assert_every_step_merged_once(fleet):
    assert_one_model(fleet)
    assert fleet.check_accounts() == {}
    for island, site in enumerate(fleet.sites):
        assert fleet.arrived[:, island] == pytest.approx([site.trained / TOKENS] * fleet.fragments, abs=1e-3)
    (epoch,) = audit_run([fleet.folder]).epochs
    assert (epoch.consumed * TOKENS, epoch.lost) == (sum(site.trained for site in fleet.sites), 0)


def stop_all(fleet, seconds):
    fleet.run(*(partial(site.run_job, seconds) for site in fleet.sites))


def resume_together(fleet):
    """A new hub waits for the previous members. Otherwise the first island to return would commit a due slot alone."""
    fleet.network.start_hub()
    fleet.run()


def stored_snapshots(site):
    return sorted(name for name in site._saved[2] if name.startswith("sent."))


# ---- the setting ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "remedy"),
    [("decoupled", "use semi_sync.decoupled.apply")]
    + [(method, 'use "diloco" or "local_sgd"') for method in ("gossip", "sync", "none")],
)
def test_a_method_that_would_ignore_the_setting_refuses_it(method, remedy):
    with pytest.raises(UserError, match=f"{SETTING}.*{remedy}"):
        load_config(QUICKSTART, [f"--{SETTING}", "rebase", "--semi_sync.method", method])


# ---- without faults ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("apply", "merged"), [("overwrite", [33, 42]), ("rebase", [60, 60])])
def test_the_steps_of_the_overlap_reach_the_model_only_with_rebase(fleet_of, apply, merged):
    fleet = fleet_of(steps=60, sync_every=20, overlap=9, apply=apply)
    fleet.run()
    assert_one_model(fleet)
    assert fleet.arrived[:, :2].T.tolist() == [merged, merged]
    assert set(fleet.check_accounts()) == ({"overwrite"} if apply == "overwrite" else set())


@pytest.mark.parametrize(
    "shape", [{"fragments": 1}, {"fragments": 4, "overlap": 7}, {"method": "local_sgd"}], ids=str
)
def test_every_step_is_merged_once(fleet_of, shape):
    fleet = fleet_of(steps=27, **shape)
    fleet.run()
    assert_every_step_merged_once(fleet)


def test_the_merge_weights_count_whole_intervals(fleet_of, tmp_path):
    fleet = fleet_of(fragments=1)
    fleet.sites[1].island.own_sync_every = 4
    fleet.run()
    assert_every_step_merged_once(fleet)
    for event in events(tmp_path / "island-0", "round"):
        assert event["tokens"] == 12 * TOKENS and event["weights"] == pytest.approx([2 / 3, 1 / 3])


def test_mix_alpha_mixes_the_sent_weights_and_leaves_the_later_steps_whole(tmp_path):
    config = SemiSyncConfig(
        sync_every=4, overlap=2, mix_alpha=0.25, apply="rebase", num_islands=2, outer=MEAN
    )
    train, learners = founded(tmp_path, config)
    train(6)
    assert [values(learner) for learner in learners] == [0.25 * 4 + 0.75 * 8 + 2, 0.25 * 12 + 0.75 * 8 + 6]


@pytest.mark.parametrize("every", [8, 16])
def test_an_amended_interval_loses_no_step(tmp_path, every):
    config = SemiSyncConfig(sync_every=10, fragments=2, overlap=7, apply="rebase", num_islands=2, outer=MEAN)
    run = AmendedRun(tmp_path, config)
    run.train(11)
    run.ask(1, every=every)
    run.train(STEPS)
    run.agree()
    for island in run.islands:
        assert island.method.loop.clock.every(island.method.loop.clock.slots - 1) == every
        assert island.model.weight.unique().tolist() == [1.5 * STEPS]


@pytest.mark.parametrize("own", [None, 4])
def test_a_token_budget_ends_with_one_model(fleet_of, own):
    """The island with the shorter interval sends a fragment's final delta before it learns that the run ends."""
    fleet = fleet_of(fragments=4, tokens=50 * TOKENS)
    fleet.sites[1].island.own_sync_every = own
    fleet.run()
    assert_one_model(fleet)
    assert 50 * TOKENS <= fleet.network.hub.run.state.merged_tokens < (50 + 2 * (8 + 3)) * TOKENS
    assert set(fleet.check_accounts()) == ({"run_ended"} if own else set())


# ---- stops and crashes ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("save_every", [1, 30])
@pytest.mark.parametrize("overlap", [3, 7])
def test_a_stop_after_a_slot_has_committed_loses_no_step(fleet_of, overlap, save_every):
    fleet = fleet_of(overlap=overlap, steps=24)
    for site in fleet.sites:
        site.save_every = save_every
    stop_all(fleet, 13.5)
    assert stored_snapshots(fleet.sites[0]) == ["sent.0", "sent.1"][: 1 + overlap // 4]
    assert all(flight.has_landed for flight in fleet.sites[0].method.loop.flights)
    fleet.run()
    assert_every_step_merged_once(fleet)
    assert stored_snapshots(fleet.sites[0]) == []


@pytest.mark.sample(3)
@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("stops", [(11.5, 11.5), (12.5, 10.5), *slow((13.5, 13.5))], ids=str)
def test_an_island_that_returns_late_keeps_its_steps_only_if_the_hub_waits(fleet_of, stops, waits):
    """The islands stop with a slot that is due, withdrawn or landed. ``waits`` is ``hub serve --resume-together``."""
    fleet = fleet_of(steps=64)
    network = fleet.network
    first, second = fleet.sites
    first.config.found = second.config.found = "wait_all"
    fleet.run(*(partial(site.run_job, seconds) for site, seconds in zip(fleet.sites, stops, strict=True)))
    if waits:
        timeouts = Timeouts(network.lease_s, resume_together=True)
        network.hub = Hub(timeouts, network.store, fleet.clock.monotonic)

    def return_late():
        fleet.clock.sleep(30)
        return second.run_job()

    fleet.run(first.run_job, return_late)
    if waits:
        assert_every_step_merged_once(fleet)
    else:
        assert_one_model(fleet)
        assert 0 < fleet.check_accounts()["stop"] <= (8 + 3) * TOKENS


def test_a_periodic_checkpoint_holds_the_snapshot_of_a_landed_slot(fleet_of):
    fleet = fleet_of(1, overlap=7, fragments=1)
    (site,) = fleet.sites
    site.save_every = 1
    stop_all(fleet, 9.5)
    fleet.clock.at(fleet.clock.now + 2.9, site.kill)
    assert fleet.run() == ["killed"] and site.checkpoint_step == 12 and stored_snapshots(site) == ["sent.0"]
    fleet.run()
    assert_every_step_merged_once(fleet)


def test_a_checkpoint_without_its_snapshot_is_refused(fleet_of):
    fleet = fleet_of(1)
    stop_all(fleet, 5.5)
    del fleet.sites[0]._saved[2]["sent.0"]
    with pytest.raises(ValueError, match=r"sent\.0 is missing"):
        fleet.sites[0].run_job()


def test_the_account_continues_from_a_checkpoint_with_a_landed_slot(fleet_of, tmp_path):
    fleet = fleet_of(1, fragments=1)
    stop_all(fleet, 9.5)
    (tmp_path / "island-0/account.json").unlink()
    fleet.run()
    assert_every_step_merged_once(fleet)


def stop_in_an_outage(fleet, begin):
    """Stop all islands at step 14. The hub has been unreachable since ``begin`` seconds after the send of step 12."""
    train = Counting.train

    def cut_later(learner, step):
        if step == 12 and fleet.sites[learner.island].jobs == 1:
            fleet.cut(learner.island, fleet.clock.now + begin, fleet.clock.now + 40)
        return train(learner, step)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Counting, "train", cut_later)
        for site in fleet.sites:
            site.route.download_s = 1.0
        stop_all(fleet, fleet.sites[0].route.download_s + 13.5)
    fleet.run(partial(fleet.clock.sleep, 60))
    assert all(site.method.loop.snapshots.withdrawn for site in fleet.sites)


@pytest.mark.parametrize("fragments", [1, 2])
@pytest.mark.parametrize("merged", [False, True])
def test_a_withdrawn_slot_loses_no_step_whether_or_not_the_hub_has_merged_it(fleet_of, merged, fragments):
    fleet = fleet_of(fragments=fragments, sync_every=4 * fragments)
    stop_in_an_outage(fleet, 0.5 if merged else 0.05)
    assert fleet.network.hub.run.state.slot == 2 + merged
    resume_together(fleet)
    assert_every_step_merged_once(fleet)


def test_a_withdrawn_slot_that_a_crashed_job_has_sent_again_is_not_merged_twice(fleet_of):
    fleet = fleet_of(1)
    (site,) = fleet.sites
    stop_in_an_outage(fleet, 0.05)
    fleet.clock.at(fleet.clock.now + 0.9, site.kill)
    assert fleet.run() == ["killed"] and fleet.network.hub.run.state.slot == 3
    fleet.run()
    assert_one_model(fleet)
    fleet.check_accounts()
    assert fleet.arrived.max() <= site.trained / TOKENS


def test_a_crash_between_a_send_and_its_result_merges_nothing_twice(fleet_of):
    fleet = fleet_of(1)
    (site,) = fleet.sites
    site.save_every = 13
    fleet.clock.at(14.5, site.kill)
    assert fleet.run() + fleet.run() == ["killed", "done"]
    assert_one_model(fleet)
    assert set(fleet.check_accounts()) == {"crash"} and fleet.arrived.max() <= 32


# ---- outages, heals and failed slots -------------------------------------------------------------------------------------


@pytest.mark.usefixtures("unlimited_outage")
def test_an_outage_of_the_hub_loses_no_step(fleet_of):
    fleet = fleet_of(steps=60)
    fleet.clock.at(12.3, fleet.network.kill_hub)
    steps = []
    fleet.clock.at(45, lambda: (steps.extend(site.step for site in fleet.sites), fleet.network.start_hub()))
    fleet.run()
    assert min(steps) > 35
    assert_every_step_merged_once(fleet)


def test_an_island_that_fell_behind_heals_and_counts_its_loss_as_stale(fleet_of, tmp_path):
    fleet = fleet_of(steps=64)
    fleet.cut(1, 13, 45)
    fleet.run()
    assert_one_model(fleet)
    assert events(tmp_path / "island-1", "heal") and set(fleet.check_accounts()) == {"stale"}
    assert fleet.arrived[:, 0] == pytest.approx([64, 64])


@pytest.mark.parametrize("merged", [True, False])
def test_a_heal_that_fetches_a_result_keeps_the_overlap_if_the_delta_was_merged(
    merged,
    hub,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    config = SemiSyncConfig(sync_every=8, fragments=2, overlap=2, apply="rebase", num_islands=2, outer=MEAN)
    train, (a, b) = founded(tmp_path, config)
    train(5)
    together(b.turns, partial(b.train, 6))
    monkeypatch.setattr(a.method.loop.token_account, "reconcile", lambda *_: [0] * merged)
    hub.forgets = True
    for parameter in a.model.parameters():
        parameter.data += a.drift
    a.method.after_inner_step(6, a.tokens)
    assert a.events("heal") and values(a) == 8 + 2 * merged and a.method.loop.counters.steps[0] == 2 * merged


def test_a_failed_slot_leaves_all_of_its_steps_for_the_next(fleet_of, tmp_path, monkeypatch):
    run, jobs = MergeJob.run, []

    def fail_once(job):
        jobs.append(job)
        if len(jobs) == 3:
            job.contributions[0].payload.view(torch.float32).fill_(float("inf"))
        return run(job)

    monkeypatch.setattr(MergeJob, "run", fail_once)
    fleet = fleet_of()
    fleet.run()
    assert [e["round"] for e in events(tmp_path / "island-0", "round") if not e["committed"]][:1] == [2]
    assert_every_step_merged_once(fleet)


# ---- the guard -----------------------------------------------------------------------------------------------------------

POISON = 3  # a coordinate that only bad steps change


class Poisoned(Scripted):
    """In the ``bad`` steps it adds ``poison`` to every fragment."""

    def __init__(self, island, bad, poison, **script):
        super().__init__(island, **script)
        self.bad, self.poison = bad, poison

    def train(self, step):
        if step in self.bad:
            for weight in self.model:
                weight.data[POISON] += self.poison
        return super().train(step)


@pytest.mark.sample(2)
@pytest.mark.parametrize("overlap", [*slow(3), 7])
@pytest.mark.parametrize(
    ("learner", "cause"),
    [
        (partial(Poisoned, 1, [42], float("nan")), "non_finite"),
        (partial(Poisoned, 1, [42], 1e6), "rejected"),
        (partial(Poisoned, 1, range(42, 52), 1.0, high=range(42, 52)), "rejected"),
    ],
    ids=["non-finite", "norm", "loss"],
)
def test_bad_steps_never_reach_the_model_and_good_ones_follow(fleet_of, learner, cause, overlap):
    fleet = fleet_of(3, steps=88, overlap=overlap)
    fleet.sites[1].learner = learner()
    fleet.run()
    assert_one_model(fleet)
    assert set(fleet.check_accounts()) == {cause}
    assert not fleet.arrived[:, POISON].any()
    assert fleet.arrived[:, 0] == pytest.approx([88, 88], abs=0.01)
    assert events(fleet.folder / "island-1", "round")[-1]["participants"] == [0, 1, 2]


@pytest.mark.parametrize("stop_s", [*slow(45.5, 49.5, 50.5), 53.5])
def test_a_stop_while_the_guard_withholds_or_resets_keeps_the_books(fleet_of, stop_s):
    fleet = fleet_of(steps=72, overlap=7)
    fleet.sites[1].learner = Poisoned(1, range(42, 52), 1.0, high=range(42, 52))
    stop_all(fleet, stop_s)
    resume_together(fleet)
    assert_one_model(fleet)
    assert set(fleet.check_accounts()) == {"rejected"}
    assert not fleet.arrived[:, POISON].any() and fleet.arrived[:, 0] == pytest.approx([72, 72], abs=0.01)
