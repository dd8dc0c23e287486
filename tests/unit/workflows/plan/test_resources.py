"""The planner's sizes against the real models and codecs."""

from dataclasses import replace

import pytest

from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.config.state_size import checkpoint_size
from torchtitan_diloco.exchange.gossip.session import MESSAGE_VALUES
from torchtitan_diloco.outer.codec import make_codec
from torchtitan_diloco.outer.merge.merger import MAX_UNSLICED_ISLANDS
from torchtitan_diloco.outer.registry import WIRE_SETTINGS
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.sites.profiles import load_site
from torchtitan_diloco.workflows.plan import links, model_size, resources, timing


@pytest.mark.parametrize(
    "model",
    [
        ModelConfig(name="llama3", flavor="1B", n_layers=2),
        ModelConfig(name="llama3", dim=96, n_heads=6, n_kv_heads=2, ffn_dim=100, n_layers=9, vocab_size=999),
        ModelConfig(name="qwen3", flavor="14B", n_layers=1),
        ModelConfig(name="qwen3", flavor="30B-A3B", n_layers=1),
    ],
)
def test_counts_equal_torchtitans(model):
    config = RunConfig(model=model)
    assert model_size.parameters_and_flops(config) == model_size._built(config)


def test_other_families_are_estimated_from_their_name_and_depth():
    config = RunConfig(model=ModelConfig(name="gpt_oss", flavor="20b", n_layers=4))
    assert model_size.parameter_count(config) == pytest.approx(
        model_size.parameters_and_flops(config)[0], rel=0.05
    )


@pytest.mark.parametrize(
    "settings",
    [
        *({"wire": wire} for wire in WIRE_SETTINGS),
        {"wire": "int4", "block": 16},
        {"wire": "topk", "density": 0.003},
    ],
)
def test_codec_sizes_are_exact(settings):
    assert links.codec_bytes(CodecConfig(**settings)) * 2**20 == make_codec(**settings).nbytes(2**20)


def test_the_gossip_message_size_is_the_real_one():
    assert timing.GOSSIP_MESSAGE_VALUES == MESSAGE_VALUES


def test_traffic_depends_on_the_route():
    config = RunConfig()
    config.semi_sync.num_islands = MAX_UNSLICED_ISLANDS
    assert links.traffic(config).sent == 4 * (MAX_UNSLICED_ISLANDS - 1)
    config.semi_sync.num_islands = MAX_UNSLICED_ISLANDS + 1
    assert links.traffic(config).sent == pytest.approx(8 * MAX_UNSLICED_ISLANDS / (MAX_UNSLICED_ISLANDS + 1))
    config.transport.kind, config.semi_sync.merge.method = "hub", "fisher"
    config.semi_sync.optimizer_state.exp_avg = 4
    assert links.traffic(config) == links.Traffic(sent=6.5, received=4.5)


def test_an_exact_result_grows_with_the_islands_and_needs_no_residual_on_the_hub():
    config, up = RunConfig(), 84 / 4096
    sync = config.semi_sync
    sync.num_islands, sync.outer.momentum = 8, 0.0
    sync.codec = CodecConfig(wire="topk_2bit", error_feedback=True, result="exact")
    assert links.traffic(config) == links.Traffic(7 * up, 7 * up)
    config.transport.kind = "hub"
    assert links.traffic(config) == links.Traffic(up, 8 * up)
    assert resources.gateway_memory(config, 1000)["outer state"] == 8000
    assert resources.hub_memory(config, 1000)["outer state"] == 4000
    sync.codec = CodecConfig(wire="int4", result="bf16", result_feedback=True)
    assert links.traffic(config).received == 2
    assert resources.gateway_memory(config, 1000)["outer state"] == 4000
    assert resources.hub_memory(config, 1000)["outer state"] == 8000


def test_gateways_share_the_memory_of_a_spool_island_that_sends_all_fragments_ahead():
    config = RunConfig()
    sync, config.transport.kind, config.island.gateways = config.semi_sync, "hub", "per_node"
    sync.method, sync.fragments = "decoupled", 10
    job = lambda site: Job.of_island(replace(config, slurm=replace(config.slurm, nodes=4)), load_site(site))
    http, spool = (resources.job_memory(job(site), 1000) for site in ("leonardo", "marenostrum"))
    assert http["outer state"] == spool["outer state"] == 2000
    assert (http["payloads"], spool["payloads"]) == (200, 1100)
    assert spool["staging"] == pytest.approx(10 * http["staging"])


def test_an_asynchronous_save_holds_a_copy_of_the_checkpoint():
    config = RunConfig()
    config.checkpoint.enable = True
    before = sum(resources.node_memory(config, 1000, 1, 4, gpus=False).values())
    config.checkpoint.async_mode = "async"
    added = sum(resources.node_memory(config, 1000, 1, 4, gpus=False).values()) - before
    assert added == checkpoint_size(config, 1000) == 20_000


@pytest.mark.parametrize("mode", ["disabled", "async"])
def test_any_save_from_gpus_holds_one_copy_of_the_nodes_shards(mode):
    config = RunConfig()
    config.checkpoint.enable = True
    config.checkpoint.async_mode = mode
    assert resources.node_memory(config, 1000, 2, 4)["checkpoint copy"] == 6000
    config.checkpoint.enable = False
    assert "checkpoint copy" not in resources.node_memory(config, 1000, 2, 4)


@pytest.mark.parametrize("method, size", [("none", 12), ("sync", 12), ("local_sgd", 16), ("gossip", 20)])
def test_checkpoints_hold_only_the_methods_state(method, size):
    config = RunConfig()
    config.semi_sync.method = method
    assert checkpoint_size(config, 1) == size
