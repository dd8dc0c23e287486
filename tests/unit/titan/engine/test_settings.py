"""Each TorchTitan key takes effect on 0.4 and 0.5 or is refused, and each flavor keeps its shape."""

import json
import re
from functools import reduce
from typing import Any

import pytest

from torchtitan_diloco.config.schema import catalog
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.bases import remat_mode
from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager
from torchtitan_diloco.titan.loaders.grain_loader import datasets_of
from torchtitan_diloco.titan.model.shape import shape_of
from torchtitan_diloco.titan.model.spec import model_spec
from torchtitan_diloco.titan.translate import trainer_config
from torchtitan_diloco.util.versions import INSTALL_03

SECTIONS = tuple(
    f"{name}."
    for name in [
        "training",
        "optimizer",
        "lr_scheduler",
        "parallelism",
        "checkpoint",
        "activation_checkpoint",
        "compile",
        "comm",
        "metrics",
        "profiling",
        "validation",
        "debug",
        "loss",
    ]
)
NOT_IN_THE_CONFIG = {
    "debug.pace_step_seconds",
    "debug.emulate_bfloat16",
    "debug.dump_sends",
    "debug.inject_faults",
    "debug.structured_logs_mb",
    "training.tokens",
    "training.cooldown_tokens",
    "training.chat_encoding",
    "validation.sequences",
    "activation_checkpoint.preserve_rng_state",
}
START = {
    "model.name": "deepseek_v3",
    "model.n_layers": 2,
    "parallelism.pipeline_parallel_degree": 2,
    "parallelism.expert_parallel_degree": 2,
    "checkpoint.initial_load_path": "/weights",
    "compile.enable": True,
    "profiling.enable_profiling": True,
    "profiling.enable_memory_snapshot": True,
    "validation.enable": True,
}
OTHER = {"training.dataset": "c4", "validation.dataset": "c4", "compile.components": ["loss"]}


def translated(settings: dict[str, Any]) -> Any:
    config = RunConfig()
    for key, value in settings.items():
        *path, name = key.split(".")
        setattr(reduce(getattr, path, config), name, value)
    return trainer_config(Trainer.Config, config, checkpoint_cls=IslandCheckpointManager)


def described(settings: dict[str, Any]) -> str:
    return re.sub(r"0x\w+", "", repr(translated(settings)))


def other_values(key: str) -> list[Any]:
    kind, value = keys()[key], START.get(key, get(RunConfig(), key))
    if key in OTHER:
        return [OTHER[key]]
    if kind.choices:
        return [choice for choice in kind.choices if choice != value]
    if kind.item:
        return [["other"]]
    return [{"bool": not value, "int": 4 if value == 2 else 2, "float": 0.25, "str": "other"}[kind.base]]


@pytest.mark.sample(20)
@pytest.mark.parametrize(
    "key", [key for key in keys() if key.startswith(SECTIONS) and key not in NOT_IN_THE_CONFIG]
)
def test_no_key_is_dropped(key: str) -> None:
    for value in other_values(key):
        try:
            assert described(START | {key: value}) != described(START), value
        except UserError as error:
            message = str(error)
            assert (message.startswith(key) and INSTALL_03 in message) or "refused by TorchTitan" in message


def test_batch_sizes_become_tokens() -> None:
    sizes = {"training.seq_len": 32, "training.local_batch_size": 6, "training.global_batch_size": 12}
    config = translated(START | sizes | {"parallelism.pipeline_parallel_microbatch_size": 2})
    assert config.training.num_tokens_per_microbatch_per_dp_rank == 64
    assert (config.parallelism.num_pp_microbatches, config.training.num_tokens_per_train_step) == (3, 384)


@pytest.mark.parametrize("name", ["llama3", "qwen3", "deepseek_v3", "gpt_oss"])
def test_context_parallelism_selects_its_attention(name: str) -> None:
    config = translated(
        {"model.name": name, "model.flavor": "debugmodel_flex", "parallelism.context_parallel_degree": 2}
    )
    assert all(
        "AllGatherKV" in type(layer.attention.inner_attention).__qualname__ for layer in config.model.layers
    )


@pytest.mark.parametrize("key", ["pipeline_parallel_degree", "context_parallel_degree"])
def test_a_parallelism_that_deepseek_v4_lacks_is_refused(key: str) -> None:
    with pytest.raises(UserError, match=f"^parallelism.{key}: .*deepseek_v4"):
        translated({"model.name": "deepseek_v4", f"parallelism.{key}": 2})


def test_float8_is_refused_with_the_install_command() -> None:
    with pytest.raises(UserError, match=f"model.converters.*{re.escape(INSTALL_03)}"):
        translated({"model.converters": ["quantize.linear.float8"]})


def test_flavors_have_the_shapes_of_03() -> None:
    for name, shapes in json.loads(catalog.CATALOG_FILE.read_text())["shapes"].items():
        for flavor in shapes.keys() - {"debugmodel_non_fused_qkv"}:
            assert shape_of(model_spec(ModelConfig(name=name, flavor=flavor)).model) == catalog.flavor_shape(
                name, flavor
            )


def test_numbers_arrive_where_they_belong() -> None:
    adam = {"lr": 0.25, "beta1": 0.5, "beta2": 0.6, "eps": 0.125, "weight_decay": 0.75}
    config = translated(
        {f"optimizer.{key}": value for key, value in adam.items()}
        | {"training.max_norm": 3.0, "training.gc_freq": 7, "lr_scheduler.warmup_steps": 9}
        | {"training.dataset": "c4", "validation.enable": True, "validation.dataset_path": "/v"}
        | {"job.print_config": True, "parallelism.context_parallel_load_balancer": "none"}
    )
    (group,) = config.optim.optimizer.optimizers
    assert (group.pattern, group._owner.__name__) == (".*", "AdamW")
    assert (group.lr, group.betas, group.eps, group.weight_decay) == (0.25, (0.5, 0.6), 0.125, 0.75)
    assert (config.optim.max_norm, config.garbage_collector.gc_freq) == (3.0, 7)
    assert config.optim.lr_scheduler.warmup_steps == 9
    sources = [datasets_of(each.dataloader)[0].source.path for each in (config, config.validator)]
    assert sources == ["allenai/c4", "/v"]
    assert config.debug.print_config and config.parallelism.context_parallel_load_balancer is None
    assert config.loss.loss_fn.global_vocab_size == config.model.vocab_size == 2048


@pytest.mark.parametrize("mode", ["none", "full", "selective"])
def test_the_mode_picks_the_policy_of_recomputation(mode: str) -> None:
    assert remat_mode(translated({"activation_checkpoint.mode": mode}).activation_remat) == mode
