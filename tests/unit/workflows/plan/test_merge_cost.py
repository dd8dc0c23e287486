"""The planner's time and memory of merge rules."""

import json

import pytest

from torchtitan_diloco.cli.plan import main
from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.merge.cost import FUSED_RDA_S, TILE_THREADS, merge_s
from torchtitan_diloco.outer.registry import MERGE, SHIPPED
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.generate_catalog import without_hardware
from torchtitan_diloco.workflows.export.model import BlankModel
from torchtitan_diloco.workflows.plan.model_size import known_shape, tensor_shapes

RUN = """
model = {{ name = "qwen3", flavor = "14B" }}
transport.kind = "{kind}"
checkpoint.enable = false # saves of this model would be the bottleneck
[semi_sync]
num_islands = 3
sync_every = 200
fragments = 10
merge = {{ method = "{rule}", rules = [{{ match = "{mean}", method = "mean" }}] }}
"""


@pytest.fixture
def plan(tmp_path, capsys):
    def run(rule, options="", kind="hub", mean="tok_embeddings|lm_head"):
        (file := tmp_path / "run.toml").write_text(RUN.format(rule=rule, kind=kind, mean=mean))
        main([str(file), *f"--json --wan 2Gbit,25ms --step-s 1 {options}".split()])
        return json.loads(capsys.readouterr().out)

    return run


def warning(plan):
    return "".join(text for text in plan["warnings"] if text.startswith("merging with"))


@pytest.mark.parametrize("flavor", ["llama3 1B", "llama3 8B", "qwen3 0.6B", "qwen3 30B-A3B"])
def test_tensors_equal_torchtitans(flavor):
    config = RunConfig(
        model=ModelConfig(**dict(zip(("name", "flavor"), flavor.split(), strict=True)), n_layers=1)
    )
    config.model.hf_assets_path = "bundled:bpe2048"
    cpu.install()
    with without_hardware():
        built = {spec.name: spec.shape for spec in BlankModel(config).specs if "expert_bias" not in spec.name}
    assert dict(tensor_shapes(known_shape(config))) == built


def test_every_rule_has_a_cost_of_its_own():
    assert len({merge_s(rule, (64, 256), 3, 16) for rule in SHIPPED[MERGE]}) == len(SHIPPED[MERGE])


@pytest.mark.ci
def test_a_rule_that_outlasts_the_round_is_the_bottleneck_and_a_warning(plan):
    exact = plan("iso_c", "--merge-threads 32")
    assert exact["bottleneck"] == "merge rule" and 'use "iso_c_fast"' in warning(exact)
    one, many = plan("iso_c_fast"), plan("iso_c_fast", "--merge-threads 32")
    assert "iso_c_block" in warning(one) and "fewer fragments" not in warning(one) and not warning(many)
    assert "fewer fragments" in warning(plan("iso_c_fast", "--merge-threads 32 --semi_sync.fragments 40"))
    assert one["merge_core_s"] == many["merge_core_s"] == pytest.approx(10 * one["exchange_s"]["merge rule"])
    assert one["hub_memory"]["merge rule"] < many["hub_memory"]["merge rule"] <= 2 * many["parameters"]


def test_a_slow_rule_gets_fewer_fragments_or_no_flags_instead_of_a_longer_interval(plan):
    fewer = plan("iso_c_fast", "--merge-threads 32 --semi_sync.fragments 40 --semi_sync.overlap 9")
    assert fewer["recommendation"]["settings"]["semi_sync.sync_every"] == 200
    assert fewer["recommendation"]["settings"]["semi_sync.fragments"] < 40
    hopeless = plan("iso_c")["recommendation"]
    assert hopeless["flags"] == [] and "merge rule is the limit" in hopeless["notes"][-1]


def test_the_summary_shows_the_interval_that_the_rule_allows(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    (file := tmp_path / "run.toml").write_text(RUN.format(rule="iso_c_fast", kind="hub", mean="lm_head"))
    options = "--wan 2Gbit,25ms --step-s 1 --merge-threads 2 --semi_sync.method decoupled"
    main([str(file), *options.split()])
    shown = capsys.readouterr().out
    assert "because exchanges cannot keep up with the configured 3.3 min" in shown and "in parallel" in shown


@pytest.mark.parametrize("rule", ["iso_c", "fisher"])
def test_threads_are_not_counted_for_rules_that_merge_one_tensor_at_a_time(rule, plan):
    one, many = plan(rule), plan(rule, "--merge-threads 32")
    assert (one["merge_wall_s"], one["hub_memory"]) == (many["merge_wall_s"], many["hub_memory"])
    assert "--merge-threads" not in warning(many)


def test_rda_is_spread_over_threads_and_needs_no_copies(plan):
    one, many = plan("rda"), plan("rda", "--merge-threads 32")
    assert one["merge_wall_s"] == pytest.approx(TILE_THREADS * many["merge_wall_s"])
    assert "merge rule" not in one["hub_memory"]


def test_a_hub_with_too_few_cores_is_the_bottleneck_although_each_stage_alone_keeps_up(plan):
    recipe = (
        "--semi_sync.method decoupled --semi_sync.codec.wire int4 --island.gateways per_node --slurm.nodes 8"
    )
    one, many = (plan("rda", f"{recipe} --semi_sync.sync_every 120 --merge-threads {n}") for n in (1, 8))
    assert (
        10 * max(one["exchange_s"].values()) < one["interval_s"] < one["hub_core_s"] == one["sync_period_s"]
    )
    assert (one["bottleneck"], many["bottleneck"]) == ("hub CPU", "compute")
    assert any("2 cores would keep up" in note for note in one["recommendation"]["notes"])


def test_only_matched_tensors_count_and_islands_share_them_over_gloo(plan):
    some, more = plan("rda", mean="tok_embeddings|lm_head|feed_forward"), plan("rda", kind="gloo")
    assert more["merge_core_s"] - some["merge_core_s"] == pytest.approx(
        40 * 3 * 5120 * 17408 * 3 * FUSED_RDA_S
    )
    assert more["exchange_s"]["merge rule"] == pytest.approx(more["merge_core_s"] / 10 / 3, rel=0.15)


def test_the_mean_costs_nothing_more(plan):
    mean = plan("mean")
    assert not mean["merge_core_s"] and "merge rule" not in mean["exchange_s"] | mean["hub_memory"]


def test_threads_must_be_positive(plan):
    with pytest.raises(UserError, match="--merge-threads"):
        plan("rda", "--merge-threads 0")
