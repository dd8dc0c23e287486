"""The speed-up benchmark: its interpolation, its links, its engine and its published tables."""

import math
import re
from dataclasses import replace

import pytest

from benchmarks.method_loss import GOSSIP
from benchmarks.speed_up import arms, report
from benchmarks.speed_up.arms import ALONE, FLEET, RATE, STEPS, Run
from benchmarks.speed_up.comparison import SEEDS, TUNING_SEED, Comparison
from benchmarks.speed_up.results import PUBLISHED, VIRTUAL, Results
from benchmarks.speed_up.search import FLEET_SCHEDULE, SEARCHES, START
from harness.releases import REPO
from harness.settings import recipe_tables
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.toml_text import flatten
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.plan.links import parse_link
from torchtitan_diloco.workflows.plan.scenario import build_scenario
from torchtitan_diloco.workflows.plan.timing import TCP_EFFICIENCY, predict

WORTH = {"ours": 1.9, "alone": 1.0}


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


def test_the_ratio_is_interpolated_between_the_lengths_that_enclose_the_loss(tmp_path):
    engine = Modelled()
    comparison = Comparison(Results(tmp_path / "runs.jsonl", {VIRTUAL: engine}))
    ratio = comparison.ratio(FLEET, STEPS, ALONE)
    assert [ratio.mean, *ratio.seeds] == pytest.approx([1.9] * 4)
    shorter, longer = comparison.bracket(FLEET, STEPS, ALONE)
    assert shorter < 1.9 * STEPS < longer
    measured = [run for run in engine.runs if run.seed != TUNING_SEED]
    assert {run.seed for run in measured} == set(SEEDS)
    assert {run.settings[RATE] for run in measured} == {0.008}


def test_a_ratio_is_never_extrapolated(tmp_path, monkeypatch):
    monkeypatch.setitem(WORTH, "ours", 9.0)
    with pytest.raises(UserError, match="enclose the loss"):
        Comparison(Results(tmp_path / "runs.jsonl", {VIRTUAL: Modelled()})).ratio(FLEET, STEPS, ALONE)


def test_a_seed_far_from_the_mean_is_interpolated_between_its_own_lengths(tmp_path):
    def engine(run):
        worth = {1: 1.0, 3: 2.4}.get(run.seed, 1.9) if run.arm == FLEET else 1.0
        return {"loss": 3 + 6000 / (worth * run.steps), "time": run.steps}  # not linear in the logarithm

    ratio = Comparison(Results(tmp_path / "runs.jsonl", {VIRTUAL: engine})).ratio(FLEET, STEPS, ALONE)
    assert ratio.seeds == pytest.approx([1.0, 1.9, 2.4], rel=0.02)


@pytest.mark.ci
def test_stored_runs_are_not_repeated_and_a_row_needs_all_of_its_runs(tmp_path):
    path = tmp_path / "runs.jsonl"
    trained = list(report.table(Comparison(Results(path, {VIRTUAL: Modelled()})), [arms.MUON_FLEET]))
    assert trained[-1].endswith("| 1.90 (1.90 to 1.90) | 2.50 | 1.50% |")
    # The modelled search keeps the outer step that it starts from, so that row has the same runs as the trained one.
    cases = [case for case in report.CASES if case != arms.LOW_MOMENTUM_FLEET]
    assert list(report.table(Comparison(Results(path, {})), cases)) == trained


def test_only_settings_that_equal_the_files_share_a_stored_run(tmp_path):
    assert load_config(arms.LARGE.path).config.optimizer.beta1 == arms.INNER_DEFAULTS[arms.INNER_MOMENTUM]
    engine = Modelled()
    results = Results(tmp_path / "runs.jsonl", {VIRTUAL: engine})
    for added in ({}, arms.INNER_DEFAULTS, {arms.BATCHES: 2}):
        results.outcome(VIRTUAL, Run(FLEET, STEPS, 1, START | added))
    assert [run.island_settings(0)["training.steps"] for run in engine.runs] == [STEPS, STEPS // 2]


def test_the_recipe_has_the_fleets_method_and_the_small_models_schedule():
    recipe = dict(flatten(recipe_tables(arms.RECIPE)["semi_sync"], "semi_sync."))
    fleet = arms.DECOUPLED | Comparison(Results(PUBLISHED, {})).search(arms.MUON_FLEET)[0] | FLEET_SCHEDULE
    compared = {*arms.DECOUPLED, *FLEET_SCHEDULE}
    assert recipe.keys() <= compared
    config = load_config(arms.RECIPE).config
    assert {key for key in compared if get(config, key) != fleet[key]} == set()


def test_muon_in_float32_differs_from_pytorchs_only_by_rounding():
    import torch

    from benchmarks.speed_up.muon import Float32Muon

    def changes(optimizer):
        torch.manual_seed(0)
        start = [torch.randn(shape) for shape in [(8, 24), (24, 8), (16, 8)]]
        weights = [tensor.clone() for tensor in start]
        muon = optimizer(weights, lr=0.1, momentum=0.9, adjust_lr_fn="match_rms_adamw")
        for _ in range(3):
            for weight in weights:
                weight.grad = torch.randn_like(weight)
            muon.step()
        return torch._foreach_sub(weights, start)

    for own, expected in zip(changes(Float32Muon), changes(torch.optim.Muon), strict=True):
        assert (own - expected).norm() < 0.03 * expected.norm()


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
    # The stored runs have a whole step, which is the prediction after rounding.
    predicted_steps = sum(predict(scenario).exchange_s.values()) / step_s
    assert link.exchange_steps == pytest.approx(predicted_steps, rel=0.05)
    shared = predict(replace(scenario, hub_rate=parse_link(link.wan).rate)).exchange_s["hub bandwidth"]
    assert len(scenario.islands) * link.hub_steps == pytest.approx(shared / step_s, rel=0.03)
    slowdowns = sorted(island.pace.step_s / step_s for island in scenario.islands)
    assert slowdowns == pytest.approx(arms.RECIPE_SPEEDS, rel=0.01)


@pytest.mark.slow
def test_the_docs_hold_the_tables_of_the_published_results():
    published = Comparison(Results(PUBLISHED, {}))
    page = (REPO / "docs/measurements.md").read_text()
    speed_ups = list(report.table(published, report.TUNED_CASES, arms.TUNED_ALONE))
    variants = list(report.variant_table(published))
    assert len(speed_ups) == 2 + len(report.TUNED_CASES)
    assert len(variants) == 2 + len(report.VARIANTS)
    assert len(list(report.table(published, report.CASES))) == 2 + len(report.CASES)
    for table in (speed_ups, variants):
        assert "\n".join(table) + "\n\n" in page
    settings = report.settings_table(SEARCHES, published.search)
    assert "\n".join(settings) + "\n\n" in (REPO / "benchmarks/speed_up/README.md").read_text()


@pytest.mark.ci
def test_the_readme_gives_the_speed_up_with_the_recipes_schedule():
    published = Comparison(Results(PUBLISHED, {}))
    assert published.search(arms.TUNED_ALONE)[0].items() >= FLEET_SCHEDULE.items()
    assert published.search(arms.TUNED_FLEET)[0].items() >= FLEET_SCHEDULE.items()
    speed_up = published.ratio(arms.TUNED_FLEET, STEPS, arms.TUNED_ALONE).mean
    readme = (REPO / "README.md").read_text()
    assert re.findall(r"([\d.]+) times as fast", readme) == [f"{speed_up:.2f}"]
    assert f"{arms.TUNED_FLEET.compute:.2f} times the compute" in readme


@pytest.mark.slow
def test_the_step_of_the_virtual_clock_has_the_gradients_of_torchtitans_llama(tmp_path):
    import torch

    from benchmarks.speed_up.compiled_step import Forward
    from benchmarks.speed_up.workloads import titan_model
    from torchtitan_diloco.island.tensors import canonical_layout
    from torchtitan_diloco.titan.model.scoring import whole_logits

    file = tmp_path / "large.toml"
    text = arms.LARGE.path.read_text().replace("bfloat16", "float32").replace("= 512", "= 2048")
    file.write_text(text.replace("outputs/speed_up/large/tokenizer", "bundled:bpe2048"))
    model = replace(arms.LARGE, file=str(file))
    llama = titan_model(model.config({}), seed=0)
    layout = list(canonical_layout([llama]))
    weights = {part.name: part.of(part.source).detach().requires_grad_() for part in layout}
    inputs, labels = torch.randint(512, (2, 3, 32))
    positions = torch.arange(32).expand(3, -1) % 20  # two documents
    logits = whole_logits(llama, llama.config, inputs, positions)
    expected = torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())
    loss = Forward.of(model, torch.float32).loss(weights, torch.stack([inputs, positions, labels], 1))
    torch.testing.assert_close(loss, expected)
    expected.backward()
    gradients = torch.autograd.grad(loss, list(weights.values()))
    torch.testing.assert_close(gradients, tuple(part.of(part.source.grad) for part in layout))


@pytest.mark.slow
@pytest.mark.usefixtures("in_corpus_folder")
def test_a_larger_batch_trains_the_same_tokens_in_the_same_time():
    from benchmarks.speed_up import virtual

    arm = replace(ALONE, model=replace(arms.SMALL, batches=80, held_out_sequences=32))
    outcome = virtual.train(Run(arm, 80, 1, START | {arms.BATCHES: 2}))
    assert (outcome["time"], outcome["merged"]) == (80, 80 * 128)
    assert outcome["slots_by_deltas"] == {"1": 2}, "H counts the 40 larger steps"


@pytest.mark.slow
@pytest.mark.usefixtures("in_corpus_folder")
@pytest.mark.parametrize("method", ["diloco", "decoupled", "gossip"])
def test_equal_islands_learn_reproducibly_and_merge_all_their_tokens(method):
    from benchmarks.speed_up import virtual

    arm = arms.Arm("two", "equal", (1.0, 1.0), model=replace(arms.SMALL, batches=80, held_out_sequences=32))
    settings = GOSSIP if method == "gossip" else {"semi_sync.method": method}
    first, second = (virtual.train(Run(arm, 40, 1, START | settings)) for _ in range(2))
    assert first == second
    assert first["loss"] < math.log(512)
    assert first["merged"] == 80 * 128
