"""Settings are passed to TorchTitan 0.3.0. `engine/test_settings.py` tests the later versions."""

import dataclasses
import re
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import pytest

from torchtitan_diloco.titan import cpu

cpu.install()

from torchtitan.components.checkpointer import CheckpointManager  # noqa: E402
from torchtitan.components.metrics import MetricsProcessor  # noqa: E402
from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer  # noqa: E402
from torchtitan.components.validate import Validator  # noqa: E402
from torchtitan.config import configs as upstream  # noqa: E402
from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC  # noqa: E402
from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader  # noqa: E402
from torchtitan.tools.profiler import Profiler  # noqa: E402
from torchtitan.trainer import Trainer  # noqa: E402

from tests.helpers.config_values import changed  # noqa: E402
from tests.unit.titan.test_translate import run_config  # noqa: E402
from torchtitan_diloco.config.schema import run  # noqa: E402
from torchtitan_diloco.config.schema.fields import keys, kinds, put  # noqa: E402
from torchtitan_diloco.config.schema.run import RunConfig  # noqa: E402
from torchtitan_diloco.errors import UserError  # noqa: E402
from torchtitan_diloco.titan.model.spec import converters  # noqa: E402
from torchtitan_diloco.titan.translate import trainer_config  # noqa: E402


def translated(config: RunConfig) -> str:
    """All of TorchTitan's configuration as text, without the addresses of functions, which differ from call to call."""
    found = trainer_config(Trainer.Config, config)
    text = f"{found.to_dict()} {type(found.activation_checkpoint).__qualname__}"
    return re.sub(r" at 0x[0-9a-f]+", "", text)


def test_the_same_settings_translate_to_the_same() -> None:
    """Without this the next test would prove nothing."""
    assert translated(run_config()) == translated(run_config())


OURS = (
    "alerts.",
    "slurm.",
    "data.",
    "lighthouse.",
    "transport.",
    "hub.",
    "walltime.",
    "semi_sync.",
    "island.",
    "islands",
    "model.hf_config",
    "model.hf_fields",
    "checkpoint.load",
    "checkpoint.allow_missing",
    "checkpoint.slow_save_s",
    "debug.pace_step_seconds",
    "debug.emulate_bfloat16",
    "debug.dump_sends",
    "debug.inject_faults",
    "debug.structured_logs_mb",
    "milestones.",
    "stages",
    "training.tokens",
    "training.cooldown_tokens",
    "training.chat_encoding",
    "checkpoint.allow_changes",
    "checkpoint.initial_load_amendments",
    "checkpoint.initial_load_mixture",
    "checkpoint.initial_load_ignore",
    "validation.sequences",
    "job.require_hf_export",
)
"""Read by our own code."""
UNUSED = {"job.description"}
ELSEWHERE = (
    "model.hf_assets_repo",
    "job.callbacks",
    "job.base",
    "job.edition",
    "model.freeze",
    "model.flavor_version",
    "model.hf_behavior",
    "model.converters",
    "quantize.",
    "parallelism.enable_fsdp_symm_mem",
)
"""Tested on their own below, or in test_callbacks.py, test_config_base.py, test_frozen.py and test_own_code.py."""
CONTEXT: dict[str, dict[str, Any]] = {
    "checkpoint.initial_load_model_only": {"checkpoint.initial_load_path": "/seed"},
    "checkpoint.initial_load_in_hf_quantized": {
        "checkpoint.initial_load_path": "/seed",
        "checkpoint.initial_load_in_hf": True,
    },
    "checkpoint.last_save_in_hf": {"checkpoint.last_save_model_only": True},
    "parallelism.enable_async_tensor_parallel": {"compile.enable": True},
    "parallelism.expert_parallel_comm_backend": {"model.name": "deepseek_v3"},
    "activation_checkpoint.memory_budget": {
        "activation_checkpoint.mode": "memory_budget",
        "compile.enable": True,
    },
    "activation_checkpoint.visualize_memory_budget_pareto": {
        "activation_checkpoint.mode": "memory_budget",
        "compile.enable": True,
    },
    "model.expert_bias": {"model.name": "deepseek_v3"},
    "debug.spmd_typechecking": {"activation_checkpoint.mode": "none"},
    "training.steps": {"lr_scheduler.total_steps": None},
}
"""Settings without which a key has no effect."""
VALUES: dict[str, Any] = {
    "model.name": "qwen3",
    "model.flavor": "1B",
    "model.dim": 64,
    "optimizer.name": "Adam",
    "checkpoint.load_step": 4,
    "activation_checkpoint.mode": "full",
    "validation.steps": 4,
    "training.global_batch_size": 16,
}


def their_keys() -> list[str]:
    fixed = {k for k, kind in keys().items() if kind.base == "choice" and len(kind.choices) == 1}
    return [k for k in keys() if not k.startswith(OURS + ELSEWHERE) and k not in UNUSED | fixed]


@pytest.mark.parametrize("key", their_keys())
def test_every_key_of_torchtitan_has_an_effect(key: str, tmp_path: Path) -> None:
    config = run_config()
    for other, value in CONTEXT.get(key, {}).items():
        put(config, other, value)
    before = translated(config)
    if key == "model.hf_assets_path":
        (tmp_path / "tokenizer.json").write_text("{}")
        put(config, key, str(tmp_path))
    else:
        put(config, key, VALUES.get(key, changed(key)))
    assert translated(config) != before


TAKEN_ELSEWHERE = {
    "training": {
        "dataset": "dataloader",
        "dataset_path": "dataloader",
        "dataloader": "dataloader",
        "tokens": "ours",
        "cooldown_tokens": "ours",
        "chat_encoding": "ours",
    },
    "parallelism": {
        "enable_async_tensor_parallel": "compile",
        "expert_parallel_comm_backend": "model_registry",
    },
    "checkpoint": {
        "load": "ours",
        "allow_missing": "ours",
        "allow_changes": "ours",
        "slow_save_s": "ours",
        "initial_load_amendments": "ours",
        "initial_load_mixture": "ours",
        "initial_load_ignore": "ours",
    },
    "activation_checkpoint": {
        "mode": "the class",
        "per_op_sac_force_recompute_mm_shapes_by_fqns": "SelectiveAC.force_recompute_mm_shapes_by_fqns",
        "memory_budget": "MemoryBudgetAC",
        "visualize_memory_budget_pareto": "MemoryBudgetAC",
    },
    "validation": {"dataset": "dataloader", "dataset_path": "dataloader", "sequences": "ours"},
    "debug": {
        "pace_step_seconds": "ours",
        "emulate_bfloat16": "ours",
        "dump_sends": "ours",
        "inject_faults": "ours",
        "structured_logs_mb": "ours",
    },
}
"""Section -> keys of ours that TorchTitan 0.3.0 takes elsewhere."""
NOT_OURS = {
    "debug": {"batch_invariant", "print_config", "save_config_file"},
    "compile": {"enable_async_tensor_parallel"},
    "profiling": {"trace_post_processor"},
    "optimizer": {"optimizer_factory_kwargs_by_name"},
    "activation_checkpoint": {"force_recompute_mm_shapes_by_fqns"},
}
"""Section -> fields of TorchTitan 0.3.0 that have no key of the same name with us: moved, or refused in pre-training."""
SECTIONS = {
    "training": (run.TrainingConfig, upstream.TrainingConfig, {"disable_cuda_graphs"}),
    "parallelism": (run.ParallelismConfig, upstream.ParallelismConfig, set()),
    "compile": (run.CompileConfig, upstream.CompileConfig, set()),
    "comm": (run.CommConfig, upstream.CommConfig, set()),
    "debug": (run.DebugConfig, upstream.DebugConfig, set()),
    "metrics": (run.MetricsConfig, MetricsProcessor.Config, set()),
    "profiling": (
        run.ProfilingConfig,
        Profiler.Config,
        {"save_traces_folder", "save_memory_snapshot_folder"},
    ),
    "checkpoint": (run.CheckpointConfig, CheckpointManager.Config, {"last_save_model_only"}),
    "lr_scheduler": (run.LRSchedulerConfig, LRSchedulersContainer.Config, set()),
    "activation_checkpoint": (run.ActivationCheckpointConfig, SelectiveAC.Config, set()),
    "validation": (run.ValidationConfig, Validator.Config, set()),
    "optimizer": (run.OptimizerConfig, OptimizersContainer.Config, set()),
}
"""Section -> ours, TorchTitan's, and the defaults that differ (documented where they stand)."""


@pytest.mark.parametrize("section", SECTIONS)
def test_a_section_has_the_keys_and_defaults_of_the_installed_torchtitan(section: str) -> None:
    """The key table is static, for speed: a TorchTitan that adds, renames or changes a key fails here, with its name."""
    ours, theirs, differing = SECTIONS[section]
    a, b = ours(), theirs()
    our_names, their_names = ({f.name for f in dataclasses.fields(table)} for table in (ours, theirs))
    moved = set(TAKEN_ELSEWHERE.get(section, ()))
    if section == "optimizer":
        moved = {"name", "lr", "beta1", "beta2", "eps", "weight_decay"}
    assert sorted(their_names - our_names) == sorted(NOT_OURS.get(section, ())), "new in TorchTitan"
    assert sorted(our_names - their_names) == sorted(moved), "gone from TorchTitan"
    default = {n for n in our_names & their_names if n != "dataloader" and getattr(a, n) != getattr(b, n)}
    assert default == differing


@pytest.mark.parametrize("section", SECTIONS)
def test_choices_are_those_of_the_installed_torchtitan(section: str) -> None:
    ours, theirs, _ = SECTIONS[section]
    hints = get_type_hints(theirs)
    for name, kind in kinds(ours).items():
        if kind.base == "choice" and get_origin(hints.get(name)) is Literal:
            assert set(kind.choices) == set(get_args(hints[name])), f"{section}.{name}"


def test_the_loader_takes_every_key_of_its_table() -> None:
    theirs = {f.name for f in dataclasses.fields(HuggingFaceTextDataLoader.Config)}
    ours = {f.name for f in dataclasses.fields(run.LoaderConfig)}
    assert sorted(theirs - ours) == ["dataset", "dataset_path", "infinite"]
    assert ours <= theirs


def test_converters_get_every_option_of_theirs() -> None:
    config = run_config(
        model__converters=[
            f"quantize.{kind}.{of}" for kind in ("linear", "grouped_mm") for of in ("float8", "mx")
        ],
        quantize__linear__float8__recipe_name="rowwise_with_gw_hp",
        quantize__linear__float8__filter_fqns=["lm_head"],
        quantize__linear__float8__emulate=True,
        quantize__linear__mx__fqns=["attention"],
        quantize__grouped_mm__mx__pad_multiple=128,
        compile__enable=True,
    )
    made = [dataclasses.asdict(c) for c in converters(config)]
    common = {"model_compile_enabled": True}
    assert made == [
        common | {"recipe_name": "rowwise_with_gw_hp", "filter_fqns": ["lm_head"], "emulate": True},
        common | {"fqns": ["attention"]},
        common,
        common | {"recipe_name": "mxfp8_rceil", "pad_multiple": 128},
    ]
    config.compile.components = ["loss"]
    assert not any(c.model_compile_enabled for c in converters(config))


def test_numbers_arrive_where_they_belong() -> None:
    config = run_config(
        optimizer__lr=0.25,
        optimizer__beta1=0.5,
        optimizer__beta2=0.6,
        optimizer__eps=0.125,
        optimizer__weight_decay=0.75,
        island__id=3,
        training__dataset="c4",
        validation__dataset_path="/v",
        job__print_config=True,
        job__save_config_file="x.json",
        parallelism__context_parallel_load_balancer="none",
        checkpoint__initial_load_path="seed",
        profiling__profile_freq=40,
    )
    c = trainer_config(Trainer.Config, config)
    (group,) = c.optimizer.param_groups
    assert (group.pattern, group.optimizer_name) == (".*", "AdamW")
    assert group.optimizer_kwargs == {"lr": 0.25, "betas": (0.5, 0.6), "eps": 0.125, "weight_decay": 0.75}
    assert c.dump_folder == "outputs/run/island-3"
    assert (c.dataloader.dataset, c.validator.dataloader.dataset_path) == ("c4", "/v")
    assert (c.dataloader.infinite, c.validator.dataloader.infinite) == (True, False)
    assert (c.debug.print_config, c.debug.save_config_file) == (True, "x.json")
    assert c.parallelism.context_parallel_load_balancer is None
    assert c.checkpoint.initial_load_path == str(Path("seed").absolute())
    assert c.profiler.profile_freq == 40
    assert c.loss.loss_fn.global_vocab_size == c.model_spec.model.vocab_size == 2048
    assert (Path(c.hf_assets_path) / "tokenizer.json").is_file()


@pytest.mark.parametrize(
    ("mode", "expected"),
    [("none", None), ("full", FullAC), ("selective", SelectiveAC), ("memory_budget", MemoryBudgetAC)],
)
def test_the_mode_picks_the_activation_checkpoint_class(mode: str, expected: Any) -> None:
    config = run_config(activation_checkpoint__mode=mode, compile__enable=True)
    found = trainer_config(Trainer.Config, config).activation_checkpoint
    assert found is None if expected is None else type(found) is expected.Config


def test_a_memory_budget_without_compilation_is_refused() -> None:
    with pytest.raises(UserError, match=r"Memory budget .*--compile\.enable"):
        trainer_config(Trainer.Config, run_config(activation_checkpoint__mode="memory_budget"))
