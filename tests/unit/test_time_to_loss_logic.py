"""The time-to-loss benchmark: its link, search, curves, extrapolation and report."""

import json
import math
import re
import sys
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest
import torch

from benchmarks.harness.event_logs import EventLog
from benchmarks.time_to_loss import report
from benchmarks.time_to_loss.arms import SHARDS, Layout
from benchmarks.time_to_loss.comparison import Comparison, StoredRuns, extrapolate
from benchmarks.time_to_loss.curve import Curve
from benchmarks.time_to_loss.earlier import load_earlier
from benchmarks.time_to_loss.experiment import ARMS, DEFAULT, REPO, ScaledLink, load_experiment, scale_link
from benchmarks.time_to_loss.probe import RunFiles, next_snapshot
from benchmarks.time_to_loss.run import (
    Run,
    fault_actions,
    has_diverged,
    has_rejoined,
    step_figures,
    write_config,
)
from benchmarks.time_to_loss.search import climb
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError

EXPERIMENT = replace(load_experiment(), pace_s=0.05)
LINK = ScaledLink(1e6, 0.001, 12.0, 500_000, 12 * 10**9, 0.8)


def layout(arm, changes=None):
    return Layout(EXPERIMENT, arm, EXPERIMENT.arms[arm].settings | (changes or {}))


def test_the_model_takes_as_many_steps_to_send_as_12b_parameters_on_2_gbit():
    link = scale_link(EXPERIMENT, 500_000)
    assert link.reference_parameters == pytest.approx(12e9, rel=0.02)
    steps = 32 * link.reference_parameters / 2e9 / link.reference_step_s
    assert 32 * 500_000 / link.rate / EXPERIMENT.pace_s == pytest.approx(steps)


@pytest.mark.parametrize("arm", ARMS)
def test_every_island_has_a_valid_file_and_its_own_pace(arm, tmp_path):
    run = Run(layout(arm), seed=1, timed=True, faults=True)
    for island in run.layout.islands:
        config = load_config(write_config(run, island, tmp_path, "http://10.77.0.4:1", tmp_path)).config
        per_sequence = config.debug.pace_step_seconds / run.layout.settings["training.local_batch_size"]
        assert per_sequence == pytest.approx(0.05 * EXPERIMENT.slowdowns[island])


def test_torchft_islands_sync_at_the_same_time_and_read_different_text():
    torchft = layout("torchft")
    own = [torchft.island_settings(i, "")["island.own_sync_every"] * torchft.step_s(i) for i in range(3)]
    assert own == pytest.approx([own[0]] * 3)
    assert [shard for i in range(3) for shard in torchft.shards(i)] == list(range(SHARDS))


def test_an_unpaced_step_stands_for_its_time_on_a_full_link():
    for batch, step_s in ((4, 12 / 2 * 4 / 3), (100, 10)):  # the longer of transfer and computation
        parallel = layout("data_parallel", {"training.local_batch_size": batch})
        assert parallel.predicted_step_s(LINK) == pytest.approx(step_s)
    blocking = layout("torchft", {"semi_sync.sync_every": 96, "delay_share": 0})
    assert blocking.predicted_step_s(LINK) == pytest.approx(0.1 + 16 / 48)
    assert layout("torchft", {"semi_sync.sync_every": 768}).predicted_step_s(LINK) == pytest.approx(0.1)


def test_all_arms_meet_the_same_faults_and_data_parallel_stops_as_a_whole():
    actions = {arm: fault_actions(Run(layout(arm), 1, True, faults=True)) for arm in ARMS}
    assert actions["ours"] == actions["torchft"] != []
    assert actions["alone"] == [action for action in actions["ours"] if action[2] == 0]
    assert actions["data_parallel"] == [(at, what, i) for at, what, _ in actions["ours"] for i in range(3)]
    assert fault_actions(Run(layout("ours"), 1, True)) == []


def test_a_recipe_replaces_only_our_semi_sync():
    arms = load_experiment(recipe=REPO / "train_configs" / "decoupled.toml").arms
    assert arms["ours"].settings["semi_sync.fragments"] == 24
    assert arms["ours"].settings["optimizer.lr"] == EXPERIMENT.arms["ours"].settings["optimizer.lr"]
    assert arms["torchft"] == EXPERIMENT.arms["torchft"]


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("island = 1", "island = 2", "island 2 cannot fail"),
        ("at = 900", "at = 310", "after the previous one"),
        ("\ntrials =", "\ntrails =", "trails"),
        ("[1, 1.5, 2]", "[2, 1]", "slowdowns"),
        ("[arms.alone.search]", "[arms.solo.search]", "arms: give exactly"),
    ],
)
def test_a_wrong_file_is_refused(old, new, said, tmp_path):
    (tmp_path / "x.toml").write_text(DEFAULT.read_text().replace(old, new))
    with pytest.raises(UserError, match=said):
        load_experiment(tmp_path / "x.toml")


@pytest.mark.parametrize(
    ("trials", "found"), [(20, ({"x": 8, "y": 1}, True)), (2, ({"x": 4, "y": 2}, False))]
)
def test_the_search_climbs_within_its_budget_and_repeats_no_point(trials, found):
    costs = {}

    def improves(point):
        assert (point["x"], point["y"]) not in costs
        cost, best = abs(point["x"] - 8) + point["y"], min(costs.values(), default=math.inf)
        costs[point["x"], point["y"]] = cost
        return cost < best

    assert climb({"x": 3, "y": 2}, {"x": [2, 4, 8, 16], "y": [1, 2, 3]}, trials, improves) == found
    assert len(costs) <= trials


def curve_of(values, target, folder):
    """Score one-parameter snapshots at 1, 2, ... s, whose loss is the parameter's magnitude."""
    files = RunFiles(folder)
    for step, value in enumerate(values, 1):
        files.save_snapshot(step, step, {"w": torch.tensor([value])})
    curve = Curve(lambda weights: abs(float(weights["w"])), target)
    curve.extend(files.snapshots(), final=True)
    return curve


def test_a_curve_ends_at_the_first_snapshot_that_reaches_the_target(tmp_path):
    curve = curve_of([30.0 - step for step in range(1, 30)], 17, tmp_path)
    assert curve.reached and curve.points[-1] == (13, 13, 17)


def test_the_mean_of_recent_snapshots_counts_if_it_is_better(tmp_path):
    assert curve_of([1.0, -1.0] * 3, 0.1, tmp_path).points[-1] == (5, 5, 0)


def test_a_diverged_run_does_not_reach_the_target(tmp_path):
    curve = curve_of([math.nan] * 3, 1, tmp_path)
    assert not curve.reached and curve.points == [(3, 3, math.inf)]


def test_a_snapshot_is_due_exactly_at_the_time_of_the_target():
    assert next_snapshot(89.9, 90) == 90 and next_snapshot(90, 90) == pytest.approx(92.7)


def test_overrun_and_repeated_text_are_measured():
    steps = [{"compute_s": s, "cpu_s": 0, "read": [text]} for s, text in ((0.01, 1), (0.06, 1))]
    figures = step_figures(Run(layout("alone"), 1, True), [steps])
    assert figures["overrun"] == pytest.approx(0.1) and figures["repeated"] == 0.5


def test_extrapolation_keeps_the_cost_of_a_fault_without_repeating_it():
    steps = [[10, 1], [20, 2], [60, 2], [70, 3], [80, 4]]
    assert [extrapolate(steps, step) for step in (1, 2, 4, 104)] == [10, 60, 80, 1080]


def test_retiming_data_parallel_keeps_its_losses_and_runs_only_on_the_link(capsys):
    runs = []

    def execute(run):
        runs.append(run)
        return {"steps": [[9, 1], [18, 2]], "machine": "idle", "crashes": 1, "bytes": 5}

    earlier = arm_of(999, extrapolated={"step_s": 27})["no_faults"][0] | {"curve": [[999, 37, 4.0]]}
    settings = layout("data_parallel").settings
    result = Comparison(EXPERIMENT, LINK, execute, {}).time("data_parallel", settings, 4, 1, True, earlier)
    assert [(run.is_sample, run.faults) for run in runs] == [(True, True)]
    assert result["curve"] == [[333, 37, 4.0]] and result["seconds"] == 333
    arm = arm_of(1) | {"faults": [result]}
    (warning,) = report.warnings(results_of(ours=arm_of(1), data_parallel=arm))
    assert "1 processes exited by themselves" in warning


def test_a_stored_run_is_repeated_only_if_its_inputs_change(tmp_path):
    executed = []
    stored = StoredRuns(tmp_path, LINK, lambda run, _: executed.append(run) or {"crashes": 0})
    run = Run(layout("ours"), 1, True)
    other_arm = replace(run, layout=replace(run.layout, experiment=replace(EXPERIMENT, arms={}, trials=99)))
    changed = [replace(run, faults=True), Run(layout("ours", {"optimizer.lr": 1}), 1, True)]
    for each in (run, run, other_arm, *changed):
        stored(each)
    assert executed == [run, *changed]


def test_a_trial_stops_at_the_best_time_so_far(capsys):
    runs = []

    def execute(run):
        runs.append(run)
        seconds = 50 + 1000 * abs(run.layout.settings["optimizer.lr"] - 4e-3)
        return {"reached": seconds <= run.limit_s, "curve": [[seconds, 1, 4.0]], "ended": "time limit"}

    arm = replace(EXPERIMENT.arms["ours"], search={"optimizer.lr": [2e-3, 4e-3, 8e-3]})
    arm = replace(arm, settings=arm.settings | {"optimizer.lr": 2e-3})
    tuning = Comparison(replace(EXPERIMENT, arms={"ours": arm}), LINK, execute, {}).tune("ours", 4.0)
    assert tuning["tuned"] == {"optimizer.lr": 4e-3} and tuning["converged"]
    assert [run.limit_s for run in runs] == [0.05 * EXPERIMENT.limit_steps, 52, 50]


def test_a_tie_in_time_does_not_move_the_search(capsys):
    def execute(run):
        return {"reached": True, "curve": [[50, 1, 4.0 - run.layout.settings["optimizer.lr"]]]}

    arm = replace(EXPERIMENT.arms["ours"], search={"optimizer.lr": [2e-3, 4e-3]})
    tuning = Comparison(replace(EXPERIMENT, arms={"ours": arm}), LINK, execute, {}).tune("ours", 4.0)
    assert tuning["tuned"] == {"optimizer.lr": 2e-3} and len(tuning["trials"]) == 2


def test_the_search_continues_from_the_best_method(capsys):
    def execute(run):
        settings = run.layout.settings
        seconds = 50 - 9 * ("semi_sync.merge.method" in settings) + 1000 * settings["optimizer.lr"]
        return {"reached": True, "curve": [[seconds, 1, 4.0]], "ended": "target"}

    arm = replace(EXPERIMENT.arms["best_alone"], search={"optimizer.lr": [2e-3, 4e-3]})
    tuning = Comparison(replace(EXPERIMENT, arms={"best_alone": arm}), LINK, execute, {}).tune(
        "best_alone", 4.0
    )
    assert (tuning["method"], tuning["tuned"]) == ("AdamW with fast Iso-C", {"optimizer.lr": 2e-3})
    assert len(tuning["trials"]) == len(arm.methods) + 1 and "optimizer.name" not in tuning["settings"]


def test_a_fault_costs_the_free_link_only_the_work_of_its_island():
    """Island 1 has 4/13 of the compute and is down from 15 s to 25 s. Island 0 has 6/13 and is down from 45 s."""
    times = [
        report.on_free_link(asdict(EXPERIMENT), seconds * 13 / 6, True)
        for seconds in (15, 15 + 9 / 13, 30, 100)
    ]
    assert times == pytest.approx([15, 16, 30 + 40 / 13, 100 + 100 / 13])


def arm_of(*times, **other):
    run = {"reached": True, "ended": "time limit", "repeated": 0, "crashes": 0} | other
    runs = [run | {"seconds": seconds, "curve": [[seconds, 1, 4.0]]} for seconds in times]
    tuning = {"converged": True, "tuned": {}, "untried": [], "trials": []}
    return {"tuning": tuning, "no_faults": runs, "faults": runs}


def results_of(**arms):
    seeds = len(arms["ours"]["faults"])
    return {"experiment": asdict(EXPERIMENT), "link": asdict(LINK), "target": 4, "seeds": seeds, "arms": arms}


def test_extending_keeps_the_target_and_the_arms_that_are_not_measured_again(tmp_path):
    path = tmp_path / "results.json"
    path.write_text(json.dumps(results_of(ours=arm_of(100), torchft=arm_of(180)) | {"command": "first"}))
    changed = replace(EXPERIMENT, arms=load_experiment(recipe=REPO / "train_configs" / "decoupled.toml").arms)
    earlier = load_earlier(path, changed, LINK, ["ours"], 1)
    assert (earlier.target, earlier.arms) == (4, {"torchft": arm_of(180)})
    assert earlier.origin == {"command": "first"}
    for experiment, link, arms, seeds, said in [
        (changed, LINK, ["torchft"], 1, "values of arms.ours;"),
        (replace(EXPERIMENT, pace_s=9), LINK, ["ours"], 1, "values of pace_s;"),
        (EXPERIMENT, replace(LINK, rate=1), ["ours"], 2, "values of link, seeds;"),
        (EXPERIMENT, LINK, ARMS, 1, "give --arms without it"),
    ]:
        with pytest.raises(UserError, match=said):
            load_earlier(path, experiment, link, arms, seeds)


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"arms": 1}'])
def test_only_a_results_file_can_be_extended(text, tmp_path):
    (tmp_path / "results.json").write_text(text)
    with pytest.raises(UserError, match="not a results file"):
        load_earlier(tmp_path / "results.json", EXPERIMENT, LINK, ["ours"], 1)


def test_data_parallel_on_the_link_computes_one_sequence_at_the_pace_of_its_batch(tmp_path):
    arm = layout("data_parallel")
    timed, unpaced = (
        load_config(write_config(Run(arm, 1, on_link), 0, tmp_path, "http://127.0.0.1:1", tmp_path)).config
        for on_link in (True, False)
    )
    assert (timed.training.local_batch_size, unpaced.training.local_batch_size) == (1, 85)
    assert timed.debug.pace_step_seconds == pytest.approx(85 * EXPERIMENT.pace_s)


def test_the_report_labels_bounds_extrapolations_and_overruns():
    results = results_of(
        ours=arm_of(100),
        alone=arm_of(150, overrun=0.1),
        torchft=arm_of(180, reached=False),
        data_parallel=arm_of(1900, extrapolated={"step_s": 8.0, "predicted_step_s": 8.0}),
    )
    said = report.text(results)
    assert "| at least 180 s; 1 of 1 not reached: time limit | at least 1.80 (goal 2: not resolved) |" in said
    assert "| 1,900 s (extrapolated) | 19.00 (goal 20: MISSED) |" in said
    assert said.count("WARNING") == said.count("overran their pace by 10.0%") == 2


@pytest.mark.parametrize(
    ("times", "cells"),
    [
        ((300, 220, 225), "| 225 s (220 to 300) | 2.50 (2.00 to 3.00) (goal 2: met) |"),
        ((300, 209, 225), "| 225 s (209 to 300) | 2.50 (1.90 to 3.00) (goal 2: not resolved) |"),
    ],
)
def test_a_goal_is_met_only_on_every_seed(times, cells):
    assert cells in report.text(results_of(ours=arm_of(100, 110, 90), torchft=arm_of(*times)))


def test_the_docs_hold_the_table_of_the_committed_results():
    results = json.loads((REPO / "benchmarks/results/time_to_loss.json").read_text())
    table = re.sub(r" \(goal [^)]*\)", "", "\n".join(report.table(results)))
    assert table in (REPO / "docs/measurements.md").read_text()


def test_the_figure_shows_several_seeds(tmp_path, monkeypatch):
    module, panels = Mock(), [Mock(), Mock()]
    module.Figure().subplots.return_value = panels
    monkeypatch.setitem(sys.modules, "matplotlib.figure", module)
    report.plot(results_of(ours=arm_of(100, 110, 90)), tmp_path / "figure.svg")
    labels = [call.kwargs["label"] for call in panels[1].plot.call_args_list if call.kwargs]
    assert labels == ["This package: 100 s (90 to 110)", None, None]


def test_running_out_of_text_is_a_warning():
    ours = arm_of(100, reached=False, ended=report.END_OF_TEXT)
    ours["tuning"]["trials"] = [{"ended": report.END_OF_TEXT, "overrun": None, "crashed": False}]
    assert ["ran out of text" in warning for warning in report.warnings(results_of(ours=ours))] == [True] * 3


def test_the_budget_covers_the_longest_pass_over_every_arms_keys():
    for arm in EXPERIMENT.arms.values():
        assert 1 + sum(len(ladder) - 1 for ladder in arm.search.values()) <= EXPERIMENT.trials


def test_a_crashed_trial_is_repeated_and_reported_but_not_stored(tmp_path):
    crashes = [True, True, True, False]

    def execute(run, folder):
        return {"crashed": crashes.pop(0), "reached": False, "curve": [[1, 1, 5.0]], "ended": "site 0 exited"}

    arm = replace(EXPERIMENT.arms["alone"], search={"optimizer.lr": [2e-3, 4e-3]})
    experiment = replace(EXPERIMENT, trials=1, arms={"alone": arm})
    comparison = Comparison(experiment, LINK, StoredRuns(tmp_path, LINK, execute), {})
    crashed, untried = report.warnings(results_of(ours=arm_of(1) | {"tuning": comparison.tune("alone", 4)}))
    assert "1 of its trials crashed" in crashed and "never varied optimizer.lr" in untried
    assert not list(tmp_path.glob("*.json"))
    assert [comparison.tune("alone", 4)["trials"][0]["loss"] for _ in range(2)] == [5, 5] and not crashes


@pytest.mark.parametrize(
    ("kind", "phase", "diverged"), [("loss", "", True), ("config", "guard", True), ("disk", "", False)]
)
def test_an_exit_that_the_settings_caused_is_no_crash(kind, phase, diverged, tmp_path):
    EventLog().start().train(3).event("error", kind=kind).write(tmp_path)
    (tmp_path / "island-0" / "state.json").write_text(json.dumps({"state": "fatal", "phase": phase}))
    assert has_diverged(tmp_path) == diverged


def test_an_island_has_rejoined_once_it_commits_after_a_restart(tmp_path):
    log = EventLog().start().train(10).start(after_s=5).train(9)
    assert not has_rejoined(log.write(tmp_path).parent)
    assert has_rejoined(log.train(1).write(tmp_path).parent)
