"""Warm-start from a Hugging Face folder, export, and compare losses with transformers."""

from pathlib import Path

import pytest
import torch

from harness.events import events
from torchtitan_diloco import cli
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.reading.held_out import HeldOutSet, batches

# The first validation precedes the first sync, so it scores the weights as loaded.
TOML = """
job = {{dump_folder = "{folder}", name = "run"}}
model = {{hf_config = "{model}", hf_assets_path = "{model}"}}
checkpoint = {{enable = true, initial_load_path = "{model}", initial_load_in_hf = true}}
training = {{local_batch_size = 1, seq_len = 16, steps = 4, mixed_precision_param = "float32"}}
optimizer.lr = 1e-4
lr_scheduler.warmup_steps = 1
activation_checkpoint.mode = "none"
debug.seed = 0
validation = {{enable = true, freq = 4}}
data = {{held_out = 0.1, shards = 2, sources = [{{path = "{folder}/corpus", prepare_from = "{folder}/text.txt"}}]}}
semi_sync = {{method = "diloco", sync_every = 2, num_islands = {islands}}}
"""


def write_config(folder: Path, model: Path, islands: int) -> Path:
    (folder / "text.txt").write_text(" ".join(f"And the king had {i} sons in the land." for i in range(40)))
    (folder / "config.toml").write_text(TOML.format(folder=folder, model=model, islands=islands))
    return folder / "config.toml"


@torch.no_grad()
def transformers_loss(folder: Path, file: Path) -> float:
    """Return the loss of the model in ``folder`` on the run's held-out data."""
    from transformers import AutoModelForCausalLM

    model, info = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, output_loading_info=True)
    assert not any(info.values()), info
    config = load_config(file).config
    (batch,) = batches(HeldOutSet.of(config).open(config.model.hf_assets_path, config.training.seq_len), 100)
    inputs, positions, labels = map(torch.from_numpy, batch)
    logits = model(inputs, position_ids=positions, use_cache=False).logits
    return float(torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten()))


def check_losses(file: Path, model: Path) -> None:
    """Export the finished run, and require transformers' losses before and after training."""
    run, exported = file.parent / "run", file.parent / "exported"
    assert (
        cli.dispatch(["export", str(run), "--config", str(file), "--output", str(exported), "--format", "hf"])
        == 0
    )
    ours = [event["loss"] for event in events(run / "island-0", "validation")]
    theirs = [transformers_loss(folder, file) for folder in (model, exported)]
    print(f"losses before and after: ours {ours}, transformers {theirs}")
    assert ours == pytest.approx(theirs, abs=1e-3)
    assert abs(ours[1] - ours[0]) > 5e-3
