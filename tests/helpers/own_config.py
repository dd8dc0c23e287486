"""The module and the run's file of a user who starts islands with TorchTitan's entry point."""

from pathlib import Path

from torchtitan_diloco.util.versions import TITAN_03

RECIPES = "torchtitan.models.llama3.config_registry" if TITAN_03 else "torchtitan_recipes.tests.models.llama3"
MODULE = f"""
import json
import os

from {RECIPES} import llama3_debugmodel

from torchtitan_diloco.config_registry import with_diloco


def small():
    config = llama3_debugmodel()
    del config.{"model_spec.model" if TITAN_03 else "model"}.layers[1:]
    config.hf_assets_path = "bundled:bpe2048"
    config.training.steps = 60
    return config


def elsewhere():
    config = small()
    config.dump_folder = "elsewhere"
    return config


def small_diloco():
    return with_diloco(small, "trial.toml", json.loads(os.environ.get("SETTINGS", "{{}}")))


def changed_afterwards():
    config = small_diloco()
    config.island.id = 1
    config.training.steps = 70
    config.semi_sync.sync_every = 7
    return config
"""
FILE = """
data.sources = [{{ path = "{corpus}" }}]
training = {{ local_batch_size = 1, seq_len = 64 }}
activation_checkpoint.mode = "none"
checkpoint = {{ enable = true, interval = 100 }}
semi_sync = {{ num_islands = 2, sync_every = 5 }}
debug.seed = 42
"""


def write_project(folder: Path, corpus: Path) -> Path:
    """Write the module ``own_configs`` and the run's file, and return the file."""
    (folder / "own_configs.py").write_text(MODULE)
    file = folder / "trial.toml"
    file.write_text(FILE.format(corpus=corpus))
    return file
