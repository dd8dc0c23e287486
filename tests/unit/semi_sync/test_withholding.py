"""What becomes of progress that the guard withholds, on virtual sites with scripted losses."""

import math

import pytest

from harness.events import events
from harness.guarded_runs import ADAPTIVE, Case, GuardedSite, Island, run
from harness.sites import virtual_network
from tests.helpers.counting_sites import TOKENS, Counting, Fleet
from tests.unit.config.test_defaults import SHORT
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.semi_sync.entry.ranks import Entry
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo
from torchtitan_diloco.semi_sync.streaming_loop import StreamingLoop
from torchtitan_diloco.store.tape import read_tape

METHODS = ("diloco", "decoupled")


class Scripted(Counting):
    """Its loss is 3 as the anchors' is, but ``height`` in the ``high`` steps. Its learning rate jumps at ``jump``."""

    def __init__(self, island, high=(), jump=0, fragments=2, height=6.0):
        super().__init__(island, fragments)
        self.high, self.jump, self.steps, self.loss = high, jump, [], 3.0
        self.height = height

    def train(self, step):
        self.loss = self.height if step in self.high else 3.0
        self.steps.append((self.loss, 1.0 if step < self.jump else 100.0))
        return super().train(step)

    def take(self):
        steps, self.steps = self.steps, []
        return steps

    def compare(self, steps):
        return [self.loss] * steps, [3.0] * steps

    def along_delta(self, steps, reach):
        return [self.loss] * steps


@pytest.fixture
def fleet_of(tmp_path):
    def make(method, learners, steps=20, step_s=None, **settings):
        settings = {"sync_every": 8, "method": method, "fragments": 2, "overlap": 1} | settings
        fleet = Fleet(network, tmp_path, step_s or (1.0,) * len(learners), steps, **settings)
        for site, learner in zip(fleet.sites, learners, strict=True):
            site.learner = learner
        return fleet

    with virtual_network() as network:
        yield make


@pytest.mark.sample(3)
@pytest.mark.ci
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("high", [range(49, 53), range(45, 53)], ids=["short", "long"])
def test_islands_that_withhold_at_the_end_of_a_token_budget_finish(fleet_of, method, high):
    fleet = fleet_of(method, [Scripted(i, high) for i in range(2)], tokens=100 * TOKENS + 1)
    assert fleet.run(limit_s=500) == ["done"] * 2


def test_a_withholding_island_finishes_a_token_budget_after_its_peer_has_left(fleet_of):
    fleet = fleet_of("decoupled", [Scripted(0, range(45, 53)), Scripted(1)], tokens=100 * TOKENS + 1)
    stays, leaves = fleet.sites
    assert fleet.run(stays.run_job, lambda: leaves.run_job(47.5), limit_s=500) == ["done", "walltime"]


@pytest.mark.ci
@pytest.mark.sample(3)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("stop_s", [19.5, 20.5, 21.5, 100.0])
def test_progress_that_awaits_a_verdict_is_not_lost(fleet_of, tmp_path, method, stop_s):
    fleet = fleet_of(method, [Scripted(0, jump=19), Scripted(1)], 48)
    first, second = fleet.sites
    ends = fleet.run(lambda: first.run_job(stop_s) == "done" or first.run_job() == "done", second.run_job)
    assert ends == [True, "done"] and events(tmp_path / "island-0", "outlier") == []
    assert not fleet.check_accounts()["rejected"]


@pytest.mark.sample(4)
@pytest.mark.parametrize("every", [4, 8])
@pytest.mark.parametrize("jump, stop_s", [(22, 100.0), (24, 100.0), (24, 26.5), (24, 28.5)])
@pytest.mark.parametrize("peers", [0, 1])
def test_a_slot_that_reassigns_shards_waits_for_the_verdict(fleet_of, tmp_path, every, jump, stop_s, peers):
    learners = [Scripted(0, jump=jump, fragments=1), Scripted(1, fragments=1)][: 1 + peers]
    fleet = fleet_of("diloco", learners, 40, sync_every=every, fragments=1, overlap=0)
    first, *others = fleet.sites
    fleet.run(lambda: first.run_job(stop_s) == "done" or first.run_job(), *(site.run_job for site in others))
    assert first.done and first.method.loop.data.reassigns and events(tmp_path / "island-0", "outlier") == []
    lost = fleet.check_accounts()
    # A peer goes on without a stopped island, which loses its interval as after any stop.
    assert not lost["rejected"] and (not lost.total() or (peers and stop_s < 100))
    assert audit_run([tmp_path]).problems == []


@pytest.mark.sample(4)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("jump", [20, 22, 24])
def test_progress_that_awaits_a_verdict_at_the_end_of_the_run_is_merged(fleet_of, method, jump):
    fleet = fleet_of(method, [Scripted(0, jump=jump)], 24, overlap=0)
    assert fleet.run() == ["done"] and not fleet.check_accounts().total()


def test_the_final_slots_of_a_probation_load_the_anchors_once(fleet_of, monkeypatch):
    steps = []
    discard = LoopState.discard_progress

    def counted(self, cause):
        steps.append(self.setup.trace.step)
        discard(self, cause)

    monkeypatch.setattr(LoopState, "discard_progress", counted)
    fleet = fleet_of("diloco", [Scripted(0, range(21, 40), fragments=4)], 32, fragments=4)
    assert fleet.run() == ["done"] and steps.count(32) == 1


@pytest.mark.sample(3)
@pytest.mark.parametrize("fragments, overlap, every", [(1, 0, 2), (1, 0, 8), (1, 3, 8), (2, 0, 4), (2, 1, 4)])
@pytest.mark.parametrize("jump", [15, 16, 23, 24])
@pytest.mark.parametrize("peers", [0, 1])
def test_a_wait_may_pass_later_slots_and_the_end_of_a_token_budget(
    fleet_of, tmp_path, fragments, overlap, every, jump, peers
):
    learners = [Scripted(0, jump=jump, fragments=fragments), Scripted(1, fragments=fragments)][: 1 + peers]
    budget = 24 * len(learners) * TOKENS
    fleet = fleet_of(
        "diloco", learners, 24, sync_every=every, fragments=fragments, overlap=overlap, tokens=budget
    )
    assert fleet.run(limit_s=500) == ["done"] * len(learners)
    assert fleet.check_accounts().keys() <= ({"overwrite"} if overlap else set())
    assert audit_run([tmp_path]).problems == []


@pytest.mark.ci
@pytest.mark.parametrize("jump, restarts", [(9, 99), (10, 11), (20, 99)])
def test_a_gossip_round_waits_for_the_verdict(tmp_path, jump, restarts):
    jumping = Island(
        rate=lambda progress, job: 1.0 if 20 * progress > jump - 0.5 else 0.01, restarts=restarts
    )
    result = run(Case((jumping,), {"method": "gossip"}, steps=20), tmp_path)
    assert result.of("outlier") == [] and not any(result.of("account")[-1]["counts"]["lost"].values())
    first, second = (event["local_steps"] for event in result.of("round") if "local_steps" in event)
    assert first + second == 20 and (first > 10) == (jump <= 10)


@pytest.mark.parametrize("method", METHODS)
def test_the_warm_up_after_a_rejection_at_a_stop_is_left_to_the_next_job(fleet_of, method):
    fleet = fleet_of(method, [Scripted(0, range(29, 32), height=math.inf)], 48)
    (site,) = fleet.sites
    fleet.run(lambda: site.run_job(30.9))
    assert site.method.loop.rewarm.state() == {"rewarm": [0, 20]}
    before = site.trained
    fleet.run(lambda: site.run_job(3.5))
    assert site.method.loop.rewarm.state() == {"rewarm": [(site.trained - before) // TOKENS, 20]}


def lost_ranges(folder):
    """Return what the audit misses of island 0's stream."""
    report = audit_run([folder])
    assert report.problems == []
    return [each for row in report.epochs for each in row.ranges if each.stream == "toy/0"]


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("save_every", [16, 1000])
def test_a_restart_rereads_rejected_samples_from_the_checkpoint_or_earlier(
    fleet_of, tmp_path, method, save_every
):
    fleet = fleet_of(method, [Scripted(0, range(17, 200)), Scripted(1)], 300, overlap=0)
    site = fleet.sites[0] = GuardedSite(**vars(fleet.sites[0]) | {"save_every": save_every})
    peer = fleet.sites[1]
    assert fleet.run(lambda: site.run_job(16.5), lambda: peer.run_job(16.5)) == ["walltime"] * 2
    end, _ = fleet.run(site.run_job, lambda: peer.run_job(140))
    assert "None of them was merged. Check the island's learning rate first" in end
    lost = lost_ranges(tmp_path)
    assert lost and all("exited after the guard rejected its progress" in each.cause for each in lost)
    site.learner.high, saved = (), site.learner.positions()["toy/0"]
    assert fleet.run() == ["done"] * 2
    lost = lost_ranges(tmp_path)
    assert all("the guard" in each.cause for each in lost)
    # The run may end before it has read all of them again.
    assert not all(any(each.begin <= at < each.end for each in lost) for at in range(16, saved + 1))


@pytest.mark.ci
@pytest.mark.parametrize("method, fragments", [("diloco", 1), ("diloco", 2), ("decoupled", 2)])
def test_a_lone_rejected_island_saves_and_the_audit_names_the_guard(fleet_of, tmp_path, method, fragments):
    learner = Scripted(0, range(17, 200), fragments=fragments)
    fleet = fleet_of(method, [learner], 200, fragments=fragments, overlap=0)
    (site,) = fleet.sites
    (end,) = fleet.run()
    assert "5 deltas of this island were rejected" in end and site.checkpoint_step == site.step > 100
    site.learner.high = ()
    assert fleet.run() == ["done"]
    lost = lost_ranges(tmp_path)
    assert all("the guard" in each.cause for each in lost)
    assert bool(lost) == (method == "diloco"), "a decoupled island reads the rejected samples again"


@pytest.mark.sample(3)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("stop_s", [21.5, 100.0])
def test_a_spike_that_passes_loses_nothing(fleet_of, tmp_path, method, stop_s):
    fleet = fleet_of(method, [Scripted(0, range(20, 22))], 48, overlap=0)
    (site,) = fleet.sites
    fleet.run(lambda: site.run_job(stop_s) == "done" or site.run_job())
    states = [event["state"] for event in events(tmp_path / "island-0", "comparison")]
    assert states[0] == "waiting" and states[-1] == "healthy" and "rejected" not in states
    assert site.done and not fleet.check_accounts().total()


@pytest.mark.slow
@pytest.mark.parametrize("faulty", [0, 1], ids=["the fast site", "the slow site"])
@pytest.mark.parametrize("lasts", [False, True])
def test_twenty_fragments_wait_out_a_spike_and_keep_out_lasting_damage(fleet_of, tmp_path, faulty, lasts):
    """One site has a fifth of the other's speed. The spike lasts 25 of its steps."""
    step_s = (1.0, 5.0)
    high = range(300, 300 + int((45 if lasts else 25) * step_s[faulty]))
    learners = [Scripted(i, high if i == faulty else (), fragments=20) for i in range(2)]
    fleet = fleet_of("decoupled", learners, 600, step_s, sync_every=200, fragments=20, overlap=9)
    assert fleet.run() == ["done"] * 2
    comparisons = events(tmp_path / f"island-{faulty}", "comparison")
    states = [event["state"] for event in comparisons if event["step"] >= high.start]
    assert states[:2] == ["waiting", "rejected" if lasts else "healthy"]
    tape = read_tape(str(tmp_path), faulty)
    assert not [line for line in tape if line["kind"] == "send" and line["steps"] and line["step"] in high]
    assert bool(fleet.check_accounts()["rejected"]) == lasts


@pytest.mark.parametrize("high, is_withheld", [((), False), (range(18, 22), True)])
def test_a_slot_that_is_sent_again_after_a_heal_is_judged_again(fleet_of, monkeypatch, high, is_withheld):
    """The slot of step 16 finds the island behind three steps later, but the heal brings no newer state."""
    fleet = fleet_of("diloco", [Scripted(0, high)], 32, sync_every=16, overlap=3)
    sends, send, await_result = [], DiLoCo.send, StreamingLoop.await_result

    def recording(self, slot):
        send(self, slot)
        sends.append((slot, self.loop.flights[0].is_withheld))
        if len(sends) == 3:
            raise Resumable("the test has seen the slot again")

    def behind_once(self, flight, step, at_once):
        return Outcome(1, "behind") if len(sends) == 2 else await_result(self, flight, step, at_once)

    monkeypatch.setattr(DiLoCo, "send", recording)
    monkeypatch.setattr(StreamingLoop, "await_result", behind_once)
    monkeypatch.setattr(Entry, "load", unless_healing(Entry.load))
    monkeypatch.setattr(DiLoCo, "pause", lambda self: None)
    fleet.run()
    assert sends == [(0, False), (1, False), (1, is_withheld)]


def unless_healing(load_state):
    return lambda self, enter, step, settled=(): step if settled else load_state(self, enter, step)


@pytest.mark.parametrize("method", METHODS)
def test_a_comparison_can_tell_the_hub_that_the_island_is_not_stuck(fleet_of, monkeypatch, method):
    fleet = fleet_of(method, [Scripted(0, range(12, 14))], 16)
    (site,), idle = fleet.sites, []

    def slow_compare(self, steps):
        fleet.clock.sleep(3.0)
        site.method.keep_alive()
        idle.append(fleet.clock.now - site.method.loop.session.transport._connection.last_alive)
        return [self.loss] * steps, [3.0] * steps

    monkeypatch.setattr(Scripted, "compare", slow_compare)
    assert fleet.run() == ["done"] and set(idle) == {0.0}


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("fragments, overlap", [(1, 0), (2, 1)])
def test_a_run_that_ends_in_a_probation_ends_with_the_anchors(fleet_of, tmp_path, method, fragments, overlap):
    learner = Scripted(0, range(13, 27), fragments=fragments)
    fleet = fleet_of(method, [learner], 32, fragments=fragments, overlap=overlap)
    assert fleet.run() == ["done"] and fleet.check_accounts()["rejected"]
    anchors = [state.anchor.tolist() for state in fleet.network.hub.run.state.states]
    assert [weight.tolist() for weight in fleet.sites[0].learner.model] == anchors
    assert audit_run([tmp_path]).problems == []


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("slowdown", [1.0, 3.0, 9.0])
@pytest.mark.parametrize("fragments", [1, 4])
def test_a_probation_piles_up_no_progress_and_allows_a_usual_gap(
    fleet_of, tmp_path, monkeypatch, slowdown, fragments
):
    """The island trails the anchors by 0.15 after its fault. The slowest one takes longer for a step than an interval."""
    unsent = []

    def trailing(self, steps):
        if not events(tmp_path / "island-1", "outlier"):
            return [math.inf if fleet.sites[1].step >= 16 and self.high else 3.0] * steps, [3.0] * steps
        unsent.append(max(fleet.sites[1].method.loop.counters.steps))
        return [3.15] * steps, [3.0] * steps

    monkeypatch.setattr(Scripted, "compare", trailing)
    faulty = Scripted(1, range(16, 25), fragments=fragments, height=math.inf)
    learners = [Scripted(0, fragments=fragments), faulty]
    fleet = fleet_of("decoupled", learners, 64 + int(12 * slowdown), (1.0, slowdown), fragments=fragments)
    assert fleet.run() == ["done"] * 2 and fleet.check_accounts()["rejected"]
    assert [event["state"] for event in events(tmp_path / "island-1", "guard")] == ["probation", "healthy"]
    assert len(events(tmp_path / "island-1", "outlier")) == 1
    assert max(unsent) <= math.ceil(8 / slowdown) + 1
    assert audit_run([tmp_path]).problems == []


def test_the_guard_is_tested_and_measured_with_the_default_outer_step(tmp_path):
    file = tmp_path / "run.toml"
    file.write_text(SHORT)
    config = load_config(file).config
    assert {key: get(config, f"semi_sync.{key}") for key in ADAPTIVE} == ADAPTIVE
