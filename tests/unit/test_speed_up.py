"""The speed-up benchmark: its search, its interpolation, its links, and the engines that it compares."""

import math
from dataclasses import replace

import pytest

from benchmarks.speed_up import arms, report
from benchmarks.speed_up.__main__ import main
from benchmarks.speed_up.arms import ALONE, FLEET, RATE, SMALL_FLEET, STEPS, TORCHFT, Run, TorchFTSchedule
from benchmarks.speed_up.comparison import SEEDS, TUNING_SEED, Comparison
from benchmarks.speed_up.results import PUBLISHED, REAL, VIRTUAL, Results
from benchmarks.speed_up.search import SEARCHES, START, climb
from harness.releases import REPO
from harness.settings import recipe_tables
from tests.helpers.speed_up import in_corpus_folder  # noqa: F401
from tests.helpers.wan import needs_root
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.planning.link import parse_link
from torchtitan_diloco.planning.scenario import build_scenario
from torchtitan_diloco.planning.timing import TCP_EFFICIENCY, predict
from torchtitan_diloco.sweep.grid import flatten

WORTH = {"ours": 1.9, "alone": 1.0, "torchft": 0.8}


class Modelled:
    """An engine whose loss falls with the logarithm of the time, and is lowest at a rate of 0.008."""

    def __init__(self):
        self.runs = []

    def __call__(self, run):
        self.runs.append(run)
        mistuned = abs(math.log(run.settings[RATE] / 0.008))
        loss = 9 - math.log(WORTH[run.arm.method] * run.steps) / 3 + mistuned
        counts = {"slots_by_deltas": {"3": 3, "1": 1}, "trained": 200, "lost": {"stale": 1, "crash": 2}}
        return {"loss": loss, "time": run.steps} | counts


def test_a_search_climbs_from_its_best_start_and_keeps_to_its_trials():
    starts = [{"x": 0}, {"x": 1, "y": 0}]
    ladders = {"x": range(9), "y": range(9)}
    loss = lambda point: abs(point["x"] - 4) + abs(point.get("y", 0) - 2)
    assert climb(starts, ladders, 50, loss)[0] == {"x": 4, "y": 2}
    assert climb(starts, ladders, 4, loss) == ({"x": 3, "y": 0}, 4)
    assert climb(starts, ladders, 50, loss, margin=1)[0] == starts[1]
    assert climb(starts, ladders, 50, lambda point: point["x"]) == ({"x": 0}, 3)


@pytest.mark.parametrize("engine", [VIRTUAL, REAL])
@pytest.mark.parametrize("baseline, expected", [(ALONE, 1.9), (TORCHFT, 1.9 / 0.8)])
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
        worth = {1: 1.0, 3: 2.4}.get(run.seed, 1.9) if run.arm == FLEET else 1.0
        return {"loss": 3 + 6000 / (worth * run.steps), "time": run.steps}  # not linear in the logarithm

    ratio = Comparison(Results(tmp_path / "runs.jsonl", {VIRTUAL: engine})).ratio(
        VIRTUAL, FLEET, STEPS, ALONE
    )
    assert ratio.seeds == pytest.approx([1.0, 1.9, 2.4], rel=0.02)


def test_a_missing_results_file_is_refused(tmp_path, capsys):
    assert main(["--results", str(tmp_path / "absent.jsonl")]) == 2
    assert "absent.jsonl does not exist" in capsys.readouterr().err


def test_stored_runs_are_not_repeated_and_a_row_needs_all_of_its_runs(tmp_path):
    path = tmp_path / "runs.jsonl"
    trained = list(report.table(Comparison(Results(path, {VIRTUAL: Modelled()})), [arms.MUON_FLEET]))
    assert trained[-1].endswith("| 1.90 (1.90 to 1.90) | 2.50 | 1.50% |")
    # The modelled search keeps the recipe's outer step, so that row has the same runs as the trained one.
    cases = [case for case in report.CASES if case != arms.RECIPE_STEP_FLEET]
    assert list(report.table(Comparison(Results(path, {})), cases)) == trained


@pytest.mark.parametrize(
    "text", [b"[1]\n", b'{"engine": "virt\n', b"\xff\n", b'{"engine": "", "inputs": "", "loss": 1}']
)
def test_a_damaged_results_file_is_refused_and_kept(tmp_path, capsys, text):
    path = tmp_path / "runs.jsonl"
    path.write_bytes(b"\n" + text)
    assert main(["--results", str(path)]) == 2
    assert "line 2 of" in capsys.readouterr().err
    assert path.read_bytes() == b"\n" + text


def test_a_results_file_that_cannot_be_written_is_refused_before_a_run(tmp_path):
    with pytest.raises(UserError, match="cannot open"):
        Results(tmp_path / "absent" / "runs.jsonl", {VIRTUAL: Modelled()})


def test_an_arm_inherits_the_settings_that_it_does_not_change(tmp_path):
    comparison = Comparison(Results(tmp_path / "runs.jsonl", {VIRTUAL: Modelled()}))
    tuned = comparison.search(FLEET)[0]
    assert tuned[RATE] == 0.008
    assert comparison.search(arms.FAST_FLEET) == (tuned | arms.INNER_DEFAULTS | {"optimizer.name": "Muon"}, 0)


def test_the_batch_is_chosen_at_the_length_of_the_compared_runs(tmp_path):
    def engine(run):
        best_batch = 4 if run.steps >= STEPS else 2
        return {"loss": abs(run.batches_per_step - best_batch)}

    comparison = Comparison(Results(tmp_path / "runs.jsonl", {VIRTUAL: engine}))
    tuned = (arms.SHORT_MUON_ALONE, arms.MUON_ALONE, arms.SHORT_MUON_FLEET, arms.MUON_FLEET)
    assert [comparison.search(arm)[0][arms.BATCHES] for arm in tuned] == [2, 4, 2, 3]


def test_only_settings_that_equal_the_files_share_a_stored_run(tmp_path):
    assert load_config(arms.LARGE.path).config.optimizer.beta1 == arms.INNER_DEFAULTS[arms.INNER_MOMENTUM]
    engine = Modelled()
    results = Results(tmp_path / "runs.jsonl", {VIRTUAL: engine})
    for added in ({}, arms.INNER_DEFAULTS, {arms.BATCHES: 2}):
        results.outcome(VIRTUAL, Run(FLEET, STEPS, 1, START | added))
    assert [run.island_settings(0)["training.steps"] for run in engine.runs] == [STEPS, STEPS // 2]


def test_the_fleet_has_the_method_of_the_recipe():
    recipe = dict(flatten(recipe_tables(arms.RECIPE)["semi_sync"], "semi_sync."))
    fleet = arms.DECOUPLED | Comparison(Results(PUBLISHED, {})).search(arms.RECIPE_STEP_FLEET)[0]
    assert recipe.keys() <= arms.DECOUPLED.keys()
    config = load_config(arms.RECIPE).config
    assert {key for key in arms.DECOUPLED if get(config, key) != fleet[key]} == set()


def test_fragments_take_turns_on_the_hubs_link():
    from harness.virtual_network import VirtualNetwork

    network = VirtualNetwork(lease_s=30.0)
    network.hub_link_s = 2.0
    assert [network.queue_fragment(way) for way in ("up", "up", "down", "up")] == [2, 4, 2, 6]
    network.clock.run(5)
    assert [network.queue_fragment(way) for way in ("up", "down")] == [8, 7]


def test_the_link_and_the_speeds_are_those_that_plan_predicts_for_the_recipe():
    link = arms.SHARED_LINK
    config = load_config(arms.RECIPE).with_model().config
    scenario = build_scenario(config, [parse_link(link.wan)], near=arms.RECIPE)
    step_s = min(island.pace.step_s for island in scenario.islands)
    model_s = 4 * scenario.parameters / (parse_link(link.wan).rate * TCP_EFFICIENCY)
    assert link.model_steps == pytest.approx(model_s / step_s, rel=0.03)
    assert link.exchange_steps == pytest.approx(sum(predict(scenario).exchange_s.values()) / step_s, rel=0.03)
    shared = predict(replace(scenario, hub_rate=parse_link(link.wan).rate)).exchange_s["hub bandwidth"]
    assert len(scenario.islands) * link.hub_steps == pytest.approx(shared / step_s, rel=0.03)
    slowdowns = sorted(island.pace.step_s / step_s for island in scenario.islands)
    assert slowdowns == pytest.approx(arms.RECIPE_SPEEDS, rel=0.01)


def test_the_docs_hold_the_tables_of_the_published_results():
    published = Comparison(Results(PUBLISHED, {}))
    page = (REPO / "docs/measurements.md").read_text()
    speed_ups = list(report.table(published, report.CASES))
    optimizers = list(report.optimizer_table(published))
    assert len(speed_ups) == 2 + len(report.CASES) and len(optimizers) == 2 + len(report.OPTIMIZERS)
    for table in (speed_ups, optimizers, report.torchft_table(published)):
        assert "\n".join(table) + "\n\n" in page
    settings = report.settings_table(SEARCHES, published.search)
    assert "\n".join(settings) + "\n\n" in (REPO / "benchmarks/speed_up/README.md").read_text()


def test_torchft_waits_for_what_its_shortest_delay_leaves_of_an_all_reduce():
    slow_link = replace(arms.RECIPE_LINK, model_steps=242.0)
    schedule = TorchFTSchedule(replace(TORCHFT, link=slow_link), fragments=20, turn=6, hidden=1.0)
    assert [schedule.delay(island) for island in range(3)] == [5, 3, 2]
    assert schedule.turn_steps == pytest.approx(6 + 242 / 20 * 4 / 3 - 4)


@pytest.mark.slow
@pytest.mark.titan03
def test_the_step_of_the_virtual_clock_has_the_gradients_of_torchtitans_llama(tmp_path):
    import torch

    from benchmarks.quality_study.llama import titan_model
    from benchmarks.speed_up.compiled_step import Forward
    from benchmarks.speed_up.workloads import workload

    file = tmp_path / "large.toml"
    text = arms.LARGE.path.read_text().replace("bfloat16", "float32").replace("= 512", "= 2048")
    file.write_text(text.replace("outputs/speed_up/large/tokenizer", "bundled:bpe2048"))
    model = replace(arms.LARGE, file=str(file))
    llama = titan_model(workload(model).config({}), seed=0)
    weights = dict(llama.named_parameters())
    inputs, labels = torch.randint(512, (2, 3, 32))
    positions = torch.arange(32).expand(3, -1) % 20  # two documents
    logits = llama(
        inputs, positions=positions, attention_masks=llama.get_attention_masks(positions=positions)
    )
    expected = torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())
    loss = Forward.of(model, torch.float32).loss(weights, torch.stack([inputs, positions, labels], 1))
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close(
        *(torch.autograd.grad(each, list(weights.values())) for each in (loss, expected))
    )


@needs_root
@pytest.mark.sweep
@pytest.mark.titan03
@pytest.mark.real_processes
@pytest.mark.parametrize("arm", [SMALL_FLEET, TORCHFT], ids=lambda arm: arm.name)
@pytest.mark.usefixtures("in_corpus_folder")
def test_real_trainers_agree_with_the_virtual_clock(arm):
    """They read different batches, which moves the loss of so short a run by a few hundredths."""
    from benchmarks.speed_up import real, virtual

    run = Run(arm, 600, 1, SEARCHES[arm].starts[-1])
    simulated = virtual.train(run)
    measured = real.train(run, pace_s=0.25)
    assert measured["loss"] == pytest.approx(simulated["loss"], abs=0.08)
    assert measured["time"] == pytest.approx(
        simulated["time"], rel=0.15
    )  # a real hub's final slots take longer


@pytest.mark.slow
@pytest.mark.titan03
@pytest.mark.usefixtures("in_corpus_folder")
def test_a_larger_batch_trains_the_same_tokens_in_the_same_time():
    from benchmarks.speed_up import virtual

    arm = replace(ALONE, model=replace(arms.SMALL, batches=80, held_out_sequences=32))
    outcome = virtual.train(Run(arm, 80, 1, START | {arms.BATCHES: 2}))
    assert (outcome["time"], outcome["merged"]) == (80, 80 * 128)
    assert outcome["slots_by_deltas"] == {"1": 2}, "H counts the 40 larger steps"
