"""When an island compares its loss with the anchors', and what follows."""

import json
import math
from statistics import fmean
from types import SimpleNamespace

import pytest
import torch

from harness import loss_replay
from tests.helpers import event_schema
from tests.helpers.gossip import Recorder
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import GuardConfig
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.semi_sync.guard.loss import WAIT_STEPS, LossGuard, Verdict

H = 100
SEND, DEFER, WITHHOLD = Verdict("send"), Verdict("defer"), Verdict("withhold")


class Scripted:
    """An island after 400 steps at a loss of 3, or else at the start of a job that resumes from ``state``."""

    def __init__(self, state=None, interval=H, rewarm=0, **settings):
        self.weight = torch.zeros(1)
        self.beyond = None  # the loss past the present weights, if it differs from theirs
        self.trace = Recorder()
        setup = SimpleNamespace(
            config=SemiSyncConfig(guard=GuardConfig(**settings)),
            group=IslandGroup(),
            losses=self,
            judges_loss=True,
            rollback_rewarm_steps=rewarm,
            replica=SimpleNamespace(tensors=lambda moments: [self.weight]),
            trace=self.trace,
        )
        self.guard = LossGuard(setup)
        self.interval = interval
        self.step = 0 if state is None else 400
        self.guard.restore(state or {})
        while self.step < 400:
            self.train([3.0] * 10)

    def train(self, losses, present=2.5, anchors=3.0, rate=1.0, can_wait=True):
        """By default, the weights look better than the anchors on the batches that they have just trained on."""
        self.answer = present, anchors
        self.pending = [(loss, rate) for loss in losses]
        self.step += len(losses)
        verdict = self.guard.check(self.step, self.interval, can_wait)
        if verdict.is_rejected:
            self.guard.begin_probation(self.interval)
        return verdict

    def take(self):
        pending, self.pending = self.pending, []
        return pending

    def compare(self, steps):
        return [[loss] * steps for loss in self.answer]

    def along_delta(self, steps, reach):
        return [self.beyond or self.answer[0]] * steps

    @property
    def comparisons(self):
        return [event for event in self.trace.events if event["event"] == "comparison"]

    @property
    def states(self):
        """Those that its comparisons have led to."""
        return [event["state"] for event in self.comparisons]

    def resumed(self):
        return Scripted(json.loads(json.dumps(self.guard.state())))


def waiting():
    island = Scripted()
    assert island.train([3.3] * 3) == DEFER
    return island


def rejected(island=None):
    island = island or Scripted()
    assert island.train([4.0] * 10, can_wait=False).is_rejected
    return island


def test_a_steady_loss_costs_no_comparison():
    assert Scripted().states == []


def test_harder_data_costs_one_comparison():
    island = Scripted()
    assert [island.train([5.0] * 10, present=4.9, anchors=5.1) for _ in range(20)] == [SEND] * 20
    assert island.states == ["healthy"]


def test_a_lasting_rise_is_rejected_after_the_wait_however_well_the_weights_fit_their_batches():
    island = waiting()
    verdicts = [island.train([3.3]) for _ in range(WAIT_STEPS)]
    assert verdicts[:-1] == [DEFER] * (WAIT_STEPS - 1) and verdicts[-1].is_rejected
    assert verdicts[-1].outlier == "its loss on the latest batches is 0.3 above the global model's 3.000"
    assert island.states == ["waiting", "rejected"]


def test_the_wait_lasts_at_most_half_an_interval():
    island = Scripted(interval=10)
    assert [island.train([4.0]).action for _ in range(6)] == ["defer"] * 5 + ["reject"]


def test_a_spike_is_sent_as_soon_as_it_has_passed():
    island = waiting()
    assert [island.train([loss]) for loss in (6.0, 3.5, 3.0, 3.0)] == [DEFER] * 3 + [SEND]
    assert island.states == ["waiting", "healthy"]


def test_a_rise_within_the_margin_does_not_hide_a_further_one():
    island = Scripted()
    assert island.train([3.25] * 10, anchors=3.1) == SEND
    assert island.train([3.4] * 10, anchors=3.1) == DEFER


def test_a_comparison_uses_no_batch_that_was_part_of_a_send():
    island = Scripted()
    assert island.train([3.15]) == SEND and island.train([3.25]) == DEFER
    assert island.comparisons[0]["loss"] == pytest.approx(3.25)


def test_a_comparison_is_recorded_with_both_losses():
    island = waiting()
    island.train([math.nan], present=math.nan)
    first, second = island.comparisons
    assert (first["loss"], first["global_loss"], second["loss"]) == (pytest.approx(3.3), 3.0, None)
    common = {"t": 0.0, "island": 0, "incarnation": "job", "step": 1}
    assert event_schema.problems([common | first, common | second]) == []


def test_a_guard_that_only_warns_never_waits():
    island = Scripted(mode="warn")
    verdict = island.train([4.0] * 10)
    assert verdict.action == "send" and verdict.outlier
    assert island.train([3.0], rate=100.0).action == "send"


def test_a_guard_that_only_warns_compares_a_lasting_rise_once():
    island = Scripted(mode="warn")
    for loss in [3.5] * 20 + [4.0]:
        island.train([loss] * 10)
    assert [event["loss"] for event in island.comparisons] == [3.5, 4.0]


@pytest.mark.parametrize("loss, action", [(3.0, "send"), (4.0, "reject")])
@pytest.mark.parametrize("resumes", [False, True])
def test_a_jump_of_the_rate_waits_for_two_losses_that_show_it(resumes, loss, action):
    island = Scripted().resumed() if resumes else Scripted()
    assert [island.train([each], rate=100.0).action for each in (3.0, loss, loss)] == [
        "defer",
        "defer",
        action,
    ]
    assert len(island.states) == 1


@pytest.mark.parametrize("present, action", [(3.0, "send"), (4.0, "reject")])
@pytest.mark.parametrize("steps", [[], [3.0]])
def test_a_send_that_cannot_wait_is_judged_at_once(steps, present, action):
    island = Scripted()
    assert island.train([3.0], rate=100.0) == DEFER
    assert island.train(steps, present=present, rate=100.0, can_wait=False).action == action


@pytest.mark.parametrize("rate, action", [(1.0, "defer"), (10.0, "reject")])
def test_a_rise_at_a_higher_rate_gets_no_time_to_relearn_the_anchors_loss(rate, action):
    assert Scripted().resumed().train([8.0, 18.0, 16.0], rate=rate).action == action


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize("rate, rewarm, action", [(10.0, 20, "reject"), (1.0, 20, "send"), (10.0, 0, "send")])
def test_a_probation_gives_a_higher_rate_no_time_to_relearn_the_anchors_loss(rate, rewarm, action, resumes):
    island = Scripted(rewarm=rewarm)
    assert island.train([8.0] * 3, rate=rate, can_wait=False).is_rejected
    assert island.train([12.0, 16.0, 18.0, 12.0], rate=rate) == WITHHOLD
    island = island.resumed() if resumes else island
    assert island.train([2.8] * H, rate=rate).action == action
    assert island.train([2.8] * H, rate=rate).action == "send", "one calm probation clears the rate"


def test_much_harder_data_costs_a_suspect_rate_only_one_probation():
    island = Scripted(rewarm=20)
    assert island.train([8.0] * 3, rate=10.0, can_wait=False).is_rejected
    assert [island.train([5.0] * H, anchors=5.0, rate=10.0).action for _ in range(2)] == ["reject", "send"]


def test_a_new_job_is_judged_by_its_latest_update_too():
    assert Scripted().resumed().train([3.0], present=9.0) == DEFER


def test_a_stop_just_after_a_comparison_does_not_repeat_it():
    island = waiting()
    assert island.train([]) == DEFER and island.states == ["waiting"]


def test_a_wait_continues_in_the_next_job():
    island = waiting().resumed()
    assert island.train([]) == DEFER and island.train([3.3] * WAIT_STEPS).is_rejected
    assert waiting().resumed().train([3.0] * 2) == SEND


def test_a_resumed_wait_sends_nothing_if_no_step_is_left():
    assert waiting().resumed().train([], can_wait=False) == WITHHOLD


def test_a_rejected_island_withholds_a_whole_interval_across_a_restart():
    island = rejected()
    assert island.train([3.0] * (H - 2)) == WITHHOLD
    island = island.resumed()
    assert [island.train(steps).action for steps in ([], [3.0], [3.0])] == ["withhold", "withhold", "send"]


@pytest.mark.parametrize(
    "usual, later, action",
    [(3.0, 3.05, "send"), (3.0, 3.15, "reject"), (3.12, 3.15, "send"), (3.15, 3.22, "reject")],
)
def test_a_probation_allows_half_the_margin_above_the_usual_rise(usual, later, action):
    island = Scripted().resumed()
    assert island.train([usual] * 10) == SEND
    assert rejected(island).resumed().train([later] * H).action == action


@pytest.mark.parametrize(
    "stored, held",
    [
        ({"withheld": 3, "strict": True, "rejected": True, "proven": 0}, "withhold"),
        ({"withheld": 3, "strict": True, "rejected": False}, "defer"),
        ({"withheld": 3, "strict": False, "rejected": False, "proven": 7}, "defer"),
        ({"withheld": 0, "strict": True, "rejected": True, "proven": 0}, "send"),
    ],
    ids=["probation", "jump of the rate", "overshoot", "after a rollback"],
)
def test_a_checkpoint_of_0_4_0_resumes_where_it_was(stored, held):
    island = Scripted(stored | {"lr": 1.0})
    assert [island.train([3.0]).action for _ in range(3)] == [held, held, "send"]
    assert Scripted(stored | {"lr": 1.0}).train([4.0] * 3).action in ("defer", "reject")


def test_weights_that_are_not_finite_are_left_to_the_sync_unless_they_are_withheld():
    for island, action in (Scripted(), "send"), (waiting(), "reject"), (rejected(), "reject"):
        island.weight.fill_(math.nan)
        assert island.train([math.nan], present=math.nan).action == action


def test_finite_weights_whose_loss_is_not_finite_are_rejected_at_once():
    assert "not finite" in Scripted().train([math.inf], present=math.inf).outlier


@pytest.mark.parametrize("losses", [[math.nan, *[9.0] * 9], [*[9.0] * 9, math.nan]])
def test_a_loss_that_is_not_finite_hides_no_rise(losses):
    assert Scripted().train(losses) == DEFER


@pytest.mark.parametrize("again", [3.0, math.nan], ids=["passing", "bad batch"])
def test_a_skipped_step_is_no_fault_and_ends_no_probation(again):
    island = Scripted()
    assert island.train([math.nan], present=again, anchors=again) == SEND
    assert rejected(island).train([math.nan], present=again, anchors=again) == WITHHOLD


@pytest.mark.parametrize("rate, vouched", [(1.0, False), (10.0, True)])
def test_only_a_higher_rate_exempts_a_resumed_job_from_the_norm_check(rate, vouched):
    island = Scripted().resumed()
    assert island.train([3.0] * 10, rate=rate) == Verdict("send", vouched)
    assert island.resumed().guard.verdict.vouched == vouched


@pytest.mark.parametrize("loss, vouched", [(3.0, True), (3.1, False)])
def test_a_higher_rate_is_vouched_for_if_it_does_as_well_as_the_anchors(loss, vouched):
    island = Scripted()
    assert island.train([loss] * 10, rate=10.0) == Verdict("send", vouched)
    assert island.train([3.0] * 4 * H, rate=10.0) == SEND


def test_a_joiner_and_an_island_after_its_probation_are_vouched_for():
    assert Scripted({}).train([3.0] * 10).vouched and rejected().train([3.0] * H).vouched


def steps_until_verdict(island, loss, slowdown):
    for steps in range(1, 1000):
        island.guard.skip(slowdown - 1)
        if island.train([loss]).action in ("send", "reject"):
            return steps
    return math.inf


@pytest.mark.parametrize("slowdown, wait, probation", [(1, 30, 60), (5, 8, 12), (100, 2, 10)])
def test_waits_and_probations_end_with_the_slots_but_not_without_steps(slowdown, wait, probation):
    island = Scripted(interval=60, rewarm=20)
    assert island.train([4.0]) == DEFER
    assert steps_until_verdict(island, 4.0, slowdown) == wait
    assert steps_until_verdict(island, 3.0, slowdown) == probation
    changes = [event["state"] for event in island.trace.events if event["event"] == "guard"]
    assert changes == ["waiting", "probation", "healthy"]


def test_a_probation_in_a_checkpoint_of_0_5_0_is_counted_in_slots():
    stored = {"withheld": 55, "lr": 1.0, "rejected": True, "raised": False, "proven": 0, "usual_rise": 0.0}
    island = Scripted(stored)
    assert [event["state"] for event in island.trace.events] == ["probation"]
    assert steps_until_verdict(island, 3.0, 5) == 11


@pytest.mark.parametrize(
    "losses, action",
    [([3.19], "send"), ([3.21], "reject"), ([3.25, 3.19], "send"), ([3.5, 3.25, 3.19], "reject")],
)
def test_a_probation_beside_merging_islands_allows_the_whole_margin_until_a_relapse(losses, action):
    island = rejected()
    for loss in losses:
        island.guard.miss_slot()
        verdict = island.train([loss] * H)
    assert verdict.action == action


@pytest.mark.parametrize("later, action", [(3.0, "send"), (3.3, "reject")])
def test_a_joiner_is_judged_by_the_step_after_its_compilation(later, action):
    island = Scripted({})
    island.guard.outdate()
    assert island.train([4.0]) == island.train([]) == DEFER and island.states == []
    assert island.train([later]).action == action


@pytest.mark.parametrize("present, action", [(3.0, "send"), (3.3, "reject")])
@pytest.mark.parametrize("can_wait", [True, False])
def test_an_island_without_a_current_loss_is_judged_by_its_present_weights(present, action, can_wait):
    island = Scripted({})
    for expected in ["defer", action] if can_wait else [action]:
        island.guard.outdate()
        assert island.train([4.0], present=present, can_wait=can_wait).action == expected


def test_outdated_losses_do_not_release_a_waiting_island():
    island = waiting()
    island.guard.outdate()
    assert island.train([3.3], can_wait=False).is_rejected


# ---- synthetic losses at H = 200 with 20 fragments ---------------------------------------------------------------------

each_site = pytest.mark.parametrize("pace", [loss_replay.Pace(200, 20, each) for each in (1, 2, 5)], ids=str)


@each_site
def test_lasting_damage_is_rejected_within_an_interval(pace):
    caught, sent = zip(*(loss_replay.lasting_damage(seed, pace, 0.3) for seed in range(20)), strict=True)
    assert fmean(caught) >= 0.95 and fmean(sent) < 3


@each_site
def test_noisy_healthy_losses_cost_under_a_percent_and_never_wait(pace):
    outcome = loss_replay.healthy_run(0, pace, 4000, gap=0.1)
    assert outcome.passes < 40 and not outcome.waits and not outcome.rejections


@each_site
def test_spikes_that_pass_end_no_island(pace):
    short, long = (loss_replay.spiking_run(0, pace, 4000, longest) for longest in (30, 150))
    assert short.waits and not short.rejections
    assert long.rejections and not long.has_exited


def probations(island, rises, rate):
    return [island.train([3.0 + rise] * H, rate=rate).action for rise in rises]


def with_suspect_rate():
    island = Scripted(rewarm=20)
    assert island.train([4.71] * 3, rate=100.0, can_wait=False).is_rejected
    return island


@pytest.mark.parametrize("resumes", [False, True])
def test_one_lucky_probation_does_not_clear_a_rate_that_has_failed_the_others(resumes):
    island = with_suspect_rate()
    assert probations(island, [0.18, 0.30], rate=100.0) == ["reject"] * 2
    island = island.resumed() if resumes else island
    assert probations(island, [0.08], rate=100.0) == ["reject"]


def test_good_probations_make_up_for_a_passing_fault_before_the_island_exits():
    assert probations(with_suspect_rate(), [0.9, -0.02, -0.02], rate=100.0) == ["reject", "reject", "send"]


def test_the_evidence_against_a_rate_does_not_count_against_a_corrected_one():
    island = with_suspect_rate()
    probations(island, [0.9, 0.9], rate=100.0)
    assert probations(island.resumed(), [0.08], rate=1.0) == ["send"]


@pytest.mark.parametrize("resumes", [False, True])
def test_a_rate_far_above_the_islands_highest_is_tested_beyond_its_weights_for_four_intervals(resumes):
    island = Scripted().resumed()
    assert probations(island, [-1.0] * 3, rate=100.0) == ["send"] * 3
    island = island.resumed() if resumes else island
    island.beyond = 3.7
    verdict = island.train([2.0] * H, rate=100.0)
    assert verdict.is_rejected and "outer steps could raise" in verdict.outlier
    island.beyond = None
    assert probations(island, [-1.0] * 4, rate=100.0) == ["send"] * 4
    island.beyond = 3.7
    assert probations(island, [-1.0], rate=100.0) == ["send"], "the rate has passed its trial"


def test_a_return_to_an_earlier_rate_is_no_trial():
    island = Scripted()
    probations(island, [0.0], rate=0.001)
    island = island.resumed()
    island.beyond = 9.0
    assert probations(island, [0.0] * 2, rate=1.0) == ["send"] * 2


def test_a_warm_up_that_went_on_without_the_island_is_no_trial():
    island = Scripted().resumed()
    island.beyond = 9.0
    island.step *= 50
    assert probations(island, [0.0] * 2, rate=50.0) == ["send"] * 2


def test_a_job_that_begins_a_trial_sends_nothing_for_twenty_steps():
    island = Scripted().resumed()
    actions = [island.train([2.0] * 5, rate=100.0).action for _ in range(4)]
    assert actions == ["defer"] * 3 + ["send"]
