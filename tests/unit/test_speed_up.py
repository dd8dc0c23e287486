"""The speed-up benchmark: its search, its interpolation, its links, and the engines that it compares."""

import math

import pytest

from benchmarks.harness.releases import REPO
from benchmarks.speed_up import arms, report
from benchmarks.speed_up.__main__ import main
from benchmarks.speed_up.arms import ALONE, FLEET, RATE, SEARCHES, STEPS, TORCHFT, Run, TorchFTSchedule
from benchmarks.speed_up.comparison import SEEDS, TUNING_SEED, Comparison
from benchmarks.speed_up.results import PUBLISHED, REAL, VIRTUAL, Results
from benchmarks.speed_up.search import climb
from tests.helpers.wan import needs_root
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.planning.link import parse_link
from torchtitan_diloco.planning.scenario import build_scenario
from torchtitan_diloco.planning.timing import TCP_EFFICIENCY, predict

WORTH = {"ours": 1.9, "alone": 1.0, "torchft": 0.7}


class Modelled:
    """An engine whose loss falls with the logarithm of the time, and is lowest at a rate of 0.008."""

    def __init__(self):
        self.runs = []

    def __call__(self, run):
        self.runs.append(run)
        mistuned = abs(math.log(run.settings[RATE] / 0.008))
        return {"loss": 9 - math.log(WORTH[run.arm.method] * run.steps) / 3 + mistuned, "time": run.steps}


def test_a_search_climbs_from_its_best_start_and_keeps_to_its_trials():
    starts = [{"x": 0}, {"x": 1, "y": 0}]
    ladders = {"x": range(9), "y": range(9)}
    loss = lambda point: abs(point["x"] - 4) + abs(point.get("y", 0) - 2)
    assert climb(starts, ladders, 50, loss)[0] == {"x": 4, "y": 2}
    assert climb(starts, ladders, 4, loss) == ({"x": 3, "y": 0}, 4)
    assert climb(starts, ladders, 50, lambda point: point["x"]) == ({"x": 0}, 3)


@pytest.mark.parametrize("engine", [VIRTUAL, REAL])
@pytest.mark.parametrize("baseline, expected", [(ALONE, 1.9), (TORCHFT, 1.9 / 0.7)])
def test_the_ratio_is_interpolated_between_the_lengths_that_enclose_the_loss(
    tmp_path, engine, baseline, expected
):
    engines = {VIRTUAL: Modelled(), REAL: Modelled()}
    comparison = Comparison(Results(tmp_path / "runs.jsonl", engines))
    ratio = comparison.ratio(engine, FLEET, STEPS, baseline)
    assert [ratio.mean, *ratio.seeds] == pytest.approx([expected] * 4)
    shorter, longer = comparison.bracket(engine, FLEET, STEPS, baseline)
    assert shorter < expected * STEPS < longer
    measured = [run for run in engines[engine].runs if run.seed != TUNING_SEED]
    assert {run.seed for run in measured} == set(SEEDS) and {run.settings[RATE] for run in measured} == {
        0.008
    }


def test_a_ratio_is_never_extrapolated(tmp_path, monkeypatch):
    monkeypatch.setitem(WORTH, "ours", 9.0)
    with pytest.raises(UserError, match="enclose the loss"):
        Comparison(Results(tmp_path / "runs.jsonl", {VIRTUAL: Modelled()})).ratio(
            VIRTUAL, FLEET, STEPS, ALONE
        )


def test_a_seed_far_from_the_mean_is_interpolated_between_its_own_lengths(tmp_path):
    def engine(run):
        worth = {1: 1.0, 3: 3.5}.get(run.seed, 1.9) if run.arm == FLEET else 1.0
        return {"loss": 3 + 6000 / (worth * run.steps), "time": run.steps}  # not linear in the logarithm

    ratio = Comparison(Results(tmp_path / "runs.jsonl", {VIRTUAL: engine})).ratio(
        VIRTUAL, FLEET, STEPS, ALONE
    )
    assert ratio.seeds == pytest.approx([1.0, 1.9, 3.5], rel=0.02)


def test_a_missing_results_file_is_refused(tmp_path, capsys):
    assert main(["--results", str(tmp_path / "absent.jsonl")]) == 2
    assert "absent.jsonl does not exist" in capsys.readouterr().err


def test_stored_runs_are_not_repeated_and_a_row_needs_all_of_its_runs(tmp_path):
    path = tmp_path / "runs.jsonl"
    case = report.Case(VIRTUAL, FLEET, torchft=TORCHFT)
    trained = list(report.table(Comparison(Results(path, {VIRTUAL: Modelled()})), [case]))
    assert trained[-1].endswith("| 1.90 (1.90 to 1.90) | 2.71 (2.71 to 2.71) |")
    assert list(report.table(Comparison(Results(path, {})), report.CASES)) == trained


@pytest.mark.parametrize("link", [arms.RECIPE_LINK, arms.SLOW_LINK], ids=lambda link: link.wan)
def test_the_links_are_those_that_plan_predicts_for_the_recipe(link):
    config = load_config(arms.RECIPE).with_model().config
    scenario = build_scenario(config, [parse_link(link.wan)], near=arms.RECIPE)
    step_s = min(island.pace.step_s for island in scenario.islands)
    model_s = 4 * scenario.parameters / (parse_link(link.wan).rate * TCP_EFFICIENCY)
    assert link.model_steps == pytest.approx(model_s / step_s, rel=0.03)
    assert link.exchange_steps == pytest.approx(sum(predict(scenario).exchange_s.values()) / step_s, rel=0.03)
    assert config.semi_sync.sync_every == report.SYNC_EVERY


def test_the_docs_hold_the_tables_of_the_published_results():
    published = Comparison(Results(PUBLISHED, {}))
    rows = list(report.table(published, report.CASES))
    assert len(rows) == 2 + len(report.CASES)
    assert "\n".join(rows) in (REPO / "docs/measurements.md").read_text()
    assert "\n".join(report.settings_table(published)) in (REPO / "benchmarks/speed_up/README.md").read_text()


def test_torchft_waits_for_what_its_shortest_delay_leaves_of_an_all_reduce():
    schedule = TorchFTSchedule(arms.TORCHFT_SLOW_LINK, fragments=20, turn=6, hidden=1.0)
    assert [schedule.delay(island) for island in range(3)] == [5, 3, 2]
    assert schedule.turn_steps == pytest.approx(6 + 242 / 20 * 4 / 3 - 4)


@pytest.fixture(scope="module")
def in_corpus_folder(tmp_path_factory):
    from benchmarks.speed_up import learner
    from benchmarks.study.corpus import GCIDE

    if not GCIDE.exists():
        pytest.skip("needs Debian's dict-gcide")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("speed_up"))
        learner.prepare_corpus()
        yield


@needs_root
@pytest.mark.sweep
@pytest.mark.titan03
@pytest.mark.real_processes
@pytest.mark.parametrize("arm", [ALONE, FLEET, arms.TORCHFT_SLOW_LINK], ids=lambda arm: arm.name)
def test_real_trainers_agree_with_the_virtual_clock(in_corpus_folder, arm):
    """They read different batches, which moves the loss of so short a run by a few hundredths."""
    from benchmarks.speed_up import real, virtual

    run = Run(arm, 600, 1, SEARCHES[arm.method].starts[-1])
    simulated = virtual.train(run)
    measured = real.train(run, pace_s=0.25)
    assert measured["loss"] == pytest.approx(simulated["loss"], abs=0.08)
    assert measured["time"] == pytest.approx(
        simulated["time"], rel=0.15
    )  # a real hub's final slots take longer
