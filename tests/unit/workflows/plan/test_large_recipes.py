"""The 8B and 14B recipes build, fit their sites and keep their GPUs busy."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.util.units import size
from torchtitan_diloco.util.versions import TITAN_03
from torchtitan_diloco.workflows.plan import timing
from torchtitan_diloco.workflows.plan.estimate import estimate
from torchtitan_diloco.workflows.plan.links import parse_link
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.resources import tensor_memory
from torchtitan_diloco.workflows.plan.scenario import build_scenario

REPO = Path(__file__).parents[4]
RECIPES = [
    REPO / f"train_configs/{name}.toml" for name in ("llama3_8b", "14b_three_islands", "14b_decoupled")
]


def documented_scenario(config, **options):
    """Return the scenario with the link and the hub cores that docs/measurements.md assumes."""
    return build_scenario(config, [parse_link("2Gbit,25ms")], merge_threads=4, **options)


@pytest.mark.sample(8)
@pytest.mark.parametrize("site", ["leonardo", "jupiter", "lumi"])
@pytest.mark.parametrize("recipe", RECIPES, ids=lambda path: path.stem)
def test_they_fit_nodes_quotas_and_a_2_gbit_link(recipe, site):
    scenario = documented_scenario(load_config(recipe).config, site=site)
    plan = estimate(scenario)
    assert (plan.bottleneck, plan.warnings) == ("compute", [])
    for island, predicted in zip(scenario.islands, plan.islands, strict=True):
        assert sum(predicted.host_memory.values()) < 0.5 * island.job.site.memory_gb * 1e9


def test_gpu_memory_counts_the_embeddings_that_are_never_resharded():
    settings = [
        "--model.n_layers=10",
        "--training.seq_len=256",
        "--parallelism.fsdp_reshard_after_forward=never",
    ]
    config = load_config(RECIPES[2], settings).config
    peak = 17.27e9  # of tests.cuda_stub.first_rank, without compilation
    assert peak < sum(tensor_memory(config, parameter_count(config), 64).values()) < 1.05 * peak


@pytest.mark.parametrize("recipe", RECIPES[1:], ids=lambda path: path.stem)
def test_the_14b_batch_and_schedule_fit_the_run(recipe):
    config = load_config(recipe).config
    scenario = build_scenario(config, [parse_link("2Gbit,25ms")])
    plan = estimate(scenario)
    assert config.training.steps == pytest.approx(plan.steps, rel=0.02) and plan.saving_loss < 0.001
    for island in scenario.islands:  # a job that loses nodes keeps the batch
        assert island.job.node_counts[-1] == island.config.slurm.min_nodes


@pytest.mark.parametrize("hub_gbit, minutes", [(10, [13, 11, 13]), (2, [28, 11, 28])])
def test_a_rejoin_shares_the_hubs_link_with_the_results(hub_gbit, minutes):
    config = load_config(RECIPES[2]).config
    plan = estimate(documented_scenario(config, hub_rate=hub_gbit * 1e9 / 8))
    # The state alone takes 8, within the 10 of loading. While the fastest site joins, the others commit fewer results.
    assert [round(island.rejoin_s / 60) for island in plan.islands] == minutes


def test_the_wait_for_slow_outer_steps_is_bounded_on_equal_links(monkeypatch):
    monkeypatch.setattr(timing, "apply_s", lambda *_: 2000.0)
    plan = timing.predict(documented_scenario(load_config(RECIPES[2]).config))
    assert plan.sync_period_s == pytest.approx(4 * plan.interval_s, rel=0.01)
    assert plan.needed_period_s > 2000


@pytest.mark.parametrize("kind, stretch", [("hub", 4), ("spool", 1)])
def test_the_hub_does_not_wait_for_a_spool(kind, stretch):
    links = [parse_link(f"{rate},25ms") for rate in ("2Gbit", "2Gbit", "70Mbit")]
    scenario = build_scenario(load_config(RECIPES[2]).config, links, merge_threads=4, hub_rate=1e9)
    scenario.islands[2].config.transport.kind = kind
    plan = timing.predict(scenario)
    assert plan.sync_period_s == pytest.approx(stretch * plan.interval_s, rel=0.01)


@pytest.mark.slow
def test_they_build_on_64_fake_ranks(tmp_path):
    environment = os.environ | {"PYTHONPATH": str(REPO), "LOCAL_RANK": "0", "WORLD_SIZE": "64", "FAST": ""}
    command = [sys.executable, "-m", "tests.helpers.meta_build", *RECIPES]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    for recipe, built in zip(RECIPES, json.loads((tmp_path / "sizes.json").read_text()), strict=True):
        config = load_config(recipe).config
        assert sum(built["fragments"]) == 64 * built["shard"] == parameter_count(config)
        # The memory model assumes equal fragments.
        assert max(built["fragments"]) <= 1.05 * parameter_count(config) / config.semi_sync.fragments


@pytest.mark.parametrize("recipe", RECIPES, ids=lambda path: path.stem)
def test_the_docs_quote_the_model(recipe):
    plan = estimate(documented_scenario(load_config(recipe).config))
    fullest = max(plan.islands, key=lambda island: sum(island.host_memory.values()))
    parts = filter(None, (fullest.host_memory, fullest.disk, plan.hub_memory, plan.hub_disk))
    cells = [
        f"`{recipe.stem}`",
        f"{plan.utilization:.1%}",
        size(plan.bytes_sent),
        *(size(sum(p.values())) for p in parts),
    ]
    assert " | ".join(cells) in (REPO / "docs/measurements.md").read_text()


ALL_REDUCES = 7 if TITAN_03 else 1
"""Of HSDP in a step of seven passes. Later versions wait for the last pass."""


@pytest.mark.sample(5)
@pytest.mark.parametrize(
    "setting, bytes_per_parameter",
    [
        ("fsdp_reshard_after_forward=always", 7 * 8 * 15 / 16),
        ("fsdp_reshard_after_forward=never", 7 * 6 * 15 / 16),
        ("tensor_parallel_degree=4", 28 * 6 * 15 / 16),
        ("data_parallel_replicate_degree=16", ALL_REDUCES * 8 * 15 / 16),
        ("data_parallel_replicate_degree=2", 7 * 6 * 7 / 8 + ALL_REDUCES * 4 / 8),
        ("pipeline_parallel_degree=16", 0),
    ],
)
def test_a_step_lasts_at_least_as_long_as_the_traffic_of_fsdp(setting, bytes_per_parameter):
    config = load_config(RECIPES[2], [f"--parallelism.{setting}"]).config
    plan = estimate(documented_scenario(config))
    jupiter = plan.islands[1]
    assert jupiter.fabric_s == pytest.approx(bytes_per_parameter * plan.parameters / 100e9)
    muon_s = 25e12 / (0.4 * 989e12) + 3.1e9 / 100e9  # a rank's share of the FLOPs, and a node's bytes
    assert jupiter.step_s == pytest.approx(max(6.81, jupiter.fabric_s) + muon_s, abs=0.01)
    is_bound = jupiter.fabric_s > 6.81
    assert any("island 1 takes at least" in warning for warning in plan.warnings) == is_bound
    assert (plan.bottleneck == "network inside an island") == is_bound
