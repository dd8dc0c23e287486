"""Continue the checkpoints that scripts/record_titan_02.py has made with the real TorchTitan 0.2.2."""

import json
import zipfile
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from tests.helpers import islands, tiny
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config

ARCHIVE = Path(__file__).parents[1] / "unit/titan/torchtitan_02.zip"
BATCH = 4
HEAD_DIMS = {"llama3": 4, "qwen3": 8}
TOML = """
job = {{dump_folder = "{folder}/outputs", name = "trial"}}
optimizer.lr = 0.01
lr_scheduler = {{warmup_steps = 8, total_steps = 20}}
training = {{local_batch_size = 4, seq_len = 16, steps = 6, mixed_precision_param = "float32"}}
activation_checkpoint.mode = "none"
metrics.log_freq = 1
checkpoint = {{enable = true, initial_load_path = "{folder}/{run}/step-5", initial_load_model_only = false}}
data.sources = [{{path = "{folder}/corpus", prepare_from = "{folder}/text.txt"}}]
semi_sync = {{method = "none", num_islands = 1}}

[model]
name = "{family}"
hf_assets_path = "{folder}/tokenizer"
vocab_size = 32
n_layers = 2
dim = 16
n_heads = 4
n_kv_heads = 2
head_dim = {head_dim}
ffn_dim = 48
tie_embeddings = {tied}
"""


def write_run(folder: Path, run: str) -> Path:
    """Unpack the archive, and write a file that continues its ``run``, such as "llama3-2", for one step."""
    with zipfile.ZipFile(ARCHIVE) as archive:
        archive.extractall(folder)
    documents = (" ".join(f"w{start % 20 + i}" for i in range(10)) for start in range(0, 2100, 7))
    (folder / "text.txt").write_text("\n\n".join(documents))
    family = run.partition("-")[0]
    tied = json.dumps(run == "qwen3-1")
    file = folder / "run.toml"
    file.write_text(TOML.format(folder=folder, run=run, family=family, head_dim=HEAD_DIMS[family], tied=tied))
    return file


def recorded(folder: Path, run: str) -> dict[str, Any]:
    """Return the ``rows``, ``loss`` and ``grad_norm`` of TorchTitan 0.2's sixth step."""
    return json.loads((folder / run / "step-6.json").read_text())


def train(*, folder: str, run: str, overrides: list[str]) -> dict[str, Any]:
    """Train on the batch of the sixth step. Also a case of ``tests.helpers.forked_ranks``."""
    rows = np.array(recorded(Path(folder), run)["rows"])
    flags = ['--checkpoint.exclude_from_loading=["dataloader"]', *overrides]
    config = trainer_config(load_config(Path(folder) / "run.toml", flags))
    config.dataloader = tiny.SyntheticDataLoader.Config()
    # TorchTitan 0.2 attends across the documents of a row.
    positions = np.arange(rows.shape[1])
    with mock.patch.object(tiny.SyntheticDataLoader, "row", lambda self, i: (rows[i % BATCH], positions)):
        return islands.run_to_the_end(config)
