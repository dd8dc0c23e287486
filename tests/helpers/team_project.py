"""Use the team's package for the installed TorchTitan, and train a config function with and without the plug-in."""

import importlib
import sys
import types
from dataclasses import dataclass, replace
from functools import reduce
from operator import attrgetter
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torchtitan.config.override import apply_overrides, derive
from torchtitan.models.common import embedding
from torchtitan.models.llama3.model import Llama3Model

from harness.real_run import REPO
from tests.helpers import islands, tiny
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.exports import load_export
from torchtitan_diloco.util.versions import TITAN_03, TITAN_04

if TITAN_03:
    from torchtitan.models.qwen3.config_registry import qwen3_moe_debug
else:
    from torchtitan_recipes.tests.models.qwen3 import qwen3_moe_debug

    from torchtitan_diloco.titan.attributes import assign
    from torchtitan_diloco.titan.cpu import kernels
    from torchtitan_diloco.titan.installed import internals, settings

__all__ = ["qwen3_moe_debug"]

Embedding = embedding.Embedding if TITAN_03 or TITAN_04 else embedding.VocabParallelEmbedding
PROJECT = REPO / ("tests/helpers/team_project_03" if TITAN_03 else "examples/team_project")
_PATHS = (
    {"model": "model_spec.model"}
    if TITAN_03
    else {"checkpoint": "checkpointer", "lr_scheduler": "optim.lr_scheduler", "optimizer": "optim.optimizer"}
)
ALONE = 'job = {base = "team:config"}\nsemi_sync.method = "none"\n'


def team_module(name):
    """Import a module of the team's package. On TorchTitan 0.4, for which it has no version, skip the calling tests."""
    if TITAN_04:
        pytest.skip("the team's package needs TorchTitan 0.5 or 0.3", allow_module_level=True)
    sys.path.append(str(PROJECT))
    return importlib.import_module(f"sums.{name}")


def register(monkeypatch, function, text=ALONE):
    """Make ``function`` importable as "team:config", and write run.toml in the working directory."""
    module = types.ModuleType("team")
    module.config = function
    monkeypatch.setitem(sys.modules, "team", module)
    Path("run.toml").write_text(text)


def island_config(*flags):
    return trainer_config(load_config("run.toml", flags))


def train_island(*flags):
    with tiny.single_rank():
        return islands.run_to_the_end(island_config(*flags))


def train_plain(config):
    """Train with TorchTitan alone, apart from the kernels without which it cannot use a CPU."""
    config.dump_folder = "plain"
    adapt_to_cpu(config)
    with tiny.single_rank():
        return islands.run_to_the_end(config) if TITAN_03 else _train_engine(config)


def adapt_to_cpu(config):
    """Replace the kernels and the precision in a config of TorchTitan's own class."""
    cpu.install()
    if TITAN_03:
        cpu.adapt_config(config)
        return
    kernels.substitute_kernels(config)
    assign(config.model, internals.COMPILED_REGIONS, [])
    for name, value in (("mixed_precision_param", "float32"), ("disable_cuda_graphs", True)):
        assign(config, settings.MOVED.get(name, f"training.{name}"), value)


def _train_engine(config):
    """Like `islands.run_to_the_end`, for a trainer that lacks the attributes of ours."""
    trainer = config.build()
    parts = trainer.engine.model_parts
    cpu.adapt_model(parts)
    logged = []
    log = trainer.metrics_processor.log_async

    def recording(step, average, largest, norm, *more, **named):
        logged.append((float(average), float(norm)))
        log(step, average, largest, norm, *more, **named)

    trainer.metrics_processor.log_async = recording
    with mock.patch("torchtitan.trainer.time.sleep"):
        trainer.train()
    weights = islands.weights_digest(parts)
    trainer.close()
    return {"logged": logged, "weights": weights}


def model_of(config):
    return config.model_spec.model if TITAN_03 else config.model


def part(config, name):
    """Return a component by its name in TorchTitan 0.3."""
    return attrgetter(_PATHS.get(name, name))(config)


def set_part(config, name, value):
    *parents, last = _PATHS.get(name, name).split(".")
    setattr(reduce(getattr, parents, config), last, value)


def add_hook(config, hook):
    """Let the trainer call ``hook(optimizers, model_parts, parallel_dims)`` once it has built the optimizers."""
    if TITAN_03:
        config.model_spec = replace(config.model_spec, post_optimizer_build_fn=hook)
    else:
        config.model = derive(config.model, Hooked.Config)
        Hooked.hook = staticmethod(hook)


class Hooked(Llama3Model):
    @dataclass(kw_only=True, slots=True)
    class Config(Llama3Model.Config):
        pass

    @classmethod
    def _register_optimizer_hooks(cls, *arguments, **named):
        cls.hook(*arguments, *named.values())


def exported(folder):
    return {name: t for file in Path(folder).glob("*.safetensors") for name, t in load_file(file).items()}


def held_out_loss(folder):
    """Load an export into the model of `everything`, which the team's code builds, and return its validator's loss."""
    from sums import config_registry, training

    config = config_registry.everything()
    adapt_to_cpu(config)
    if TITAN_03:
        config.model_spec.model.update_from_config(config=config)
    apply_overrides(config.override, config)
    model = model_of(config).build().eval()
    tokenizer = config.tokenizer.build(tokenizer_path="")
    batch = training.held_out_batch(tokenizer, 32, config.validator.documents)
    with torch.no_grad():
        model.init_weights(buffer_device=None)
        load_export(model, folder)
        if TITAN_03:
            inputs, labels = batch
            masks = model.get_attention_masks(positions=inputs["positions"])
            logits = model(inputs["input"], positions=inputs["positions"], attention_masks=masks)
            return float(config.loss.build().fn(logits, labels)) / labels.numel()
        logits = model(batch.input, batch.positions, model._get_attention_metadata(batch.positions))
        return float(config.loss.build()(logits, batch.labels)[0]) / batch.labels.numel()
