"""TorchTitan 0.5 has moved hooks and settings. What depends on them has the same effect as on 0.4."""

import hashlib
import json
import re
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torchtitan.observability import metrics
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from tests.helpers import islands, tiny
from tests.unit.titan.engine.test_settings import translated
from torchtitan_diloco.config.schema.catalog import unknown_model
from torchtitan_diloco.config.schema.run import ModelConfig
from torchtitan_diloco.config.schema.titan_names import CATALOG_FILE
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan import bases
from torchtitan_diloco.titan.attributes import assign
from torchtitan_diloco.titan.model.identity import architecture
from torchtitan_diloco.titan.model.spec import model_spec
from torchtitan_diloco.util.versions import INSTALL_03, TITAN_04

ONLY_05 = pytest.mark.skipif(TITAN_04, reason="needs TorchTitan 0.5")


def inner_events(folder: Path) -> list[dict[str, Any]]:
    events = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    return [event for event in events if event["event"] == "inner"]


def test_every_logged_step_reaches_the_events_and_tensorboard(tmp_path: Path) -> None:
    config = islands.config_of("diloco", tmp_path, sync_every=2, steps=5, layers=1)
    config.metrics.log_freq = 2
    config.metrics.enable_tensorboard = True
    with tiny.single_rank():
        losses = [loss for loss, _ in islands.run_to_the_end(config)["logged"]]
    expected = dict(zip((1, 2, 4, 5), losses, strict=True))
    assert {event["step"]: event["loss"] for event in inner_events(tmp_path)} == expected
    curves = EventAccumulator(str(tmp_path / "tb")).Reload()
    written = {each.step: each.value for each in curves.Scalars("loss_metrics/global_avg_loss")}
    assert written == pytest.approx(expected)
    assert [each.step for each in curves.Scalars("outer/participants")] == [2, 4, 5]


@pytest.mark.parametrize("is_reachable", [True, False])
def test_wandb_gets_the_steps_and_training_survives_its_failure(is_reachable: bool, tmp_path: Path) -> None:
    config = islands.config_of("diloco", tmp_path, sync_every=2, steps=3, layers=1)
    config.metrics.enable_wandb = True
    wandb = mock.Mock(**{"init.side_effect": None if is_reachable else ConnectionError})
    with mock.patch.dict("sys.modules", wandb=wandb), tiny.single_rank():
        islands.run_to_the_end(config)
    rows = [call.args[0] for call in wandb.log.call_args_list]
    assert sum("loss_metrics/global_avg_loss" in row for row in rows) == 3 * is_reachable
    assert len(inner_events(tmp_path)) == 3


@pytest.mark.ci
def test_every_flavor_has_the_identity_that_it_has_on_03() -> None:
    """Islands compare it when they join and resume. The digest is of the same lines on TorchTitan 0.3."""
    lines = [
        f"{name}/{flavor}/{key} {json.dumps(value)}\n"
        for name, shapes in json.loads(CATALOG_FILE.read_text())["shapes"].items()
        for flavor in shapes.keys() - {"debugmodel_non_fused_qkv"}
        for key, value in architecture(model_spec(ModelConfig(name=name, flavor=flavor))).items()
        if value is not None
    ]
    assert hashlib.sha256("".join(sorted(lines)).encode()).hexdigest()[:16] == "5e926634acfd363d"


@ONLY_05
def test_moved_settings_reach_their_new_places() -> None:
    config = translated(
        {
            "training.seq_len": 48,
            "training.enable_cpu_offload": True,
            "training.disable_cuda_graphs": True,
            "training.dtype": "bfloat16",
            "training.mixed_precision_reduce": "bfloat16",
        }
    )
    assert config.model.max_context_length == config.training.seq_len == 48
    assert config.parallelism.fsdp_enable_cpu_offloading and config.training.disable_accelerator_graphs
    assert config.precision.dtype == config.precision.reduce_dtype == "bfloat16"
    config.training.mixed_precision_param = "float32"
    assert config.precision.param_dtype == "float32"


@ONLY_05
def test_moved_settings_are_read_from_a_base() -> None:
    from torchtitan.observability.profiler import KinetoTraceProfiler

    def recipe() -> Any:
        config = llama3_debugmodel(seq_len=128)
        config.precision.param_dtype = "float32"
        config.profiler.trace = KinetoTraceProfiler.Config(freq=7)
        config.metrics.loggers = [metrics.WandBLogger.Config()]
        return config

    expected = {
        "training.seq_len": 128,
        "training.mixed_precision_param": "float32",
        "profiling.enable_profiling": True,
        "profiling.profile_freq": 7,
        "metrics.enable_wandb": True,
        "metrics.enable_tensorboard": False,
    }
    values = bases.values_of(bases.call_recipe("own:recipe", recipe, None))
    assert {key: values[key] for key in expected} == expected


@ONLY_05
@pytest.mark.parametrize(
    "path",
    ["vision_processor", "dataloader.balancer", "loss.loss_fn.z_loss_weight"],
)
def test_a_base_with_a_new_setting_is_refused_by_name(path: str) -> None:
    config = llama3_debugmodel()
    assign(config, path, 0.5)
    with pytest.raises(UserError, match=f'"own:recipe" uses {path.rpartition(".")[2]},'):
        bases.call_recipe("own:recipe", lambda: config, None)


@ONLY_05
@pytest.mark.parametrize("name", ["kimi_k3_1", "qwen3_8_flash_next"])
def test_a_new_family_is_refused_by_name(name: str) -> None:
    ((key, message),) = unknown_model(name, "debugmodel")
    assert key == "model.name" and message.startswith(f'"{name}" is not a supported text model')


@ONLY_05
@pytest.mark.parametrize(
    "settings",
    [
        {"training.enable_cpu_offload": True, "parallelism.tensor_parallel_degree": 2},
        {"training.dtype": "bfloat16", "training.mixed_precision_param": "float32"},
    ],
)
def test_a_combination_that_05_has_dropped_is_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(UserError, match=f"^{next(iter(settings))}.*TorchTitan 0.5.*{re.escape(INSTALL_03)}"):
        translated(settings)
