"""Use the team's package in examples/team_project, and train a config function with and without the plug-in."""

import sys
import types
from pathlib import Path

from safetensors.torch import load_file

from harness.real_run import REPO
from tests.helpers import islands, tiny
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.titan import cpu

PROJECT = REPO / "examples" / "team_project"
ALONE = 'job = {base = "team:config"}\nsemi_sync.method = "none"\n'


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
    cpu.install()
    cpu.adapt_config(config)
    with tiny.single_rank():
        return islands.run_to_the_end(config)


def exported(folder):
    return {name: t for file in Path(folder).glob("*.safetensors") for name, t in load_file(file).items()}


def held_out_loss(weights):
    """Load an export into the model of `everything`, with the team's code alone, and return its validator's loss."""
    import torch
    from sums import config_registry, training
    from torchtitan.config.override import apply_overrides

    cpu.install()
    config = config_registry.everything()
    cpu.adapt_config(config)
    config.model_spec.model.update_from_config(config=config)
    apply_overrides(config.override, config)
    model = config.model_spec.model.build()
    with torch.no_grad():
        model.init_weights(buffer_device=None)
        model.load_state_dict(weights, strict=True)
        tokenizer = config.tokenizer.build(tokenizer_path="")
        inputs, labels = training.held_out_batch(
            tokenizer, config.training.seq_len, config.validator.documents
        )
        masks = model.get_attention_masks(positions=inputs["positions"])
        logits = model.eval()(inputs["input"], positions=inputs["positions"], attention_masks=masks)
        return float(config.loss.build().fn(logits, labels)) / labels.numel()
