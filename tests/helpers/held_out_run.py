"""A small streaming run with a held-out share, trained from its TOML file and scored by ``eval``."""

import contextlib
import io
import json
from pathlib import Path
from typing import Any
from unittest import mock

from harness.events import events
from tests.helpers import islands
from torchtitan_diloco import cli
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config

TOML = """
job = {{dump_folder = "{run.parent}", name = "{run.name}"}}
model = {{name = "{model}", n_layers = {layers}, hf_assets_path = "bundled:bpe2048"}}
training = {{local_batch_size = 2, seq_len = 16, steps = 7}}
lr_scheduler.warmup_steps = 1
activation_checkpoint.mode = "none"
metrics.log_freq = 1
checkpoint = {{enable = true, interval = 4}}
debug.seed = 0
loss.z_loss = 0.01
validation = {{enable = true, freq = 2}}
data = {{held_out = 0.1, shards = 2, sources = [{{path = "{run}/corpus", prepare_from = "{run}/text.txt"}}]}}
semi_sync = {{{semi_sync}}}
"""
STREAMING = 'method = "diloco", sync_every = 4, fragments = 2, overlap = 1, mix_alpha = 0.5'


def write_run(run: Path, *, model: str = "llama3", layers: int = 1, semi_sync: str = STREAMING) -> Path:
    run.mkdir()
    (run / "text.txt").write_text("\n\n".join(f"And the king had {i} sons in the land." for i in range(60)))
    (run / "config.toml").write_text(TOML.format(run=run, model=model, layers=layers, semi_sync=semi_sync))
    return run


def train(*, run: str, overrides: list[str]) -> dict[str, Any]:
    """Train one island to the end. Also a case of ``tests.helpers.forked_ranks``."""
    resolved = load_config(Path(run) / "config.toml", overrides)
    resolved.config.transport.kind = "memory"
    resolved.config.semi_sync.keep_pace = False  # a lone island has no peer to keep pace with
    return islands.run_to_the_end(trainer_config(resolved))


def train_in_float32(*, run: str, overrides: list[str]) -> dict[str, Any]:
    """Like ``train``, without the casts to bfloat16 in TorchTitan's experts."""
    with (
        mock.patch("torch.Tensor.bfloat16", lambda tensor: tensor),
        mock.patch("torchtitan_diloco.titan.cpu.adapt._BFLOAT16_ONLY", ()),
    ):
        return train(run=run, overrides=overrides)


def export(*, run: str, to: str, form: str) -> int:
    """Return the exit code of ``export``. A case of ``tests.helpers.forked_ranks``."""
    return cli.dispatch(["export", run, "--output", to, "--format", form])


def validations(run: Path) -> dict[int, float]:
    return {event["step"]: event["loss"] for event in events(run / "island-0", "validation")}


def evaluate(run: Path, *options: str) -> dict[str, Any]:
    with contextlib.redirect_stdout(io.StringIO()) as out:
        assert cli.dispatch(["eval", str(run), "--json", *options]) == 0
    return dict(json.loads(out.getvalue()))


def text_dataset(folder: Path) -> list[str]:
    """Write documents, and return the options that validate on them with TorchTitan's loader."""
    (folder / "documents").mkdir(exist_ok=True)
    rows = (json.dumps({"text": "In the land " * (1 + i % 7) + f"were {i} sons."}) for i in range(40))
    (folder / "documents" / "train.json").write_text("\n".join(rows))
    return ["--validation.dataset=c4_test", f"--validation.dataset_path={folder / 'documents'}"]


def add_source(run: Path, name: str = "verses", first: bool = False) -> Path:
    """Add a second source to a run of ``write_run``."""
    (run / f"{name}.txt").write_text(
        "\n\n".join(f"Sing {name}, O sea, {i} times and be glad." for i in range(40))
    )
    table, file = f'{{path = "{run}/{name}", prepare_from = "{run}/{name}.txt"}}', run / "config.toml"
    old, new = ("sources = [", f"sources = [{table}, ") if first else ('"}]}', f'"}}, {table}]}}')
    file.write_text(file.read_text().replace(old, new))
    return run
