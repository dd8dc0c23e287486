"""Add DiLoCo to your own TorchTitan 0.3 config function. own_config.toml has the settings that DiLoCo adds.

Train both islands on this machine:

    python own_config.py

Or use TorchTitan's entry point, in three terminals in this folder:

    torchtitan-diloco lighthouse
    ISLAND=0 LIGHTHOUSE=http://127.0.0.1:29510 torchrun --standalone -m torchtitan.train --module own_config --config island
    ISLAND=1 LIGHTHOUSE=http://127.0.0.1:29510 torchrun --standalone -m torchtitan.train --module own_config --config island
"""

import os
from pathlib import Path

from torchtitan.models.llama3.config_registry import llama3_debugmodel

from torchtitan_diloco import api
from torchtitan_diloco.config_registry import with_diloco

FILE = Path(__file__).with_suffix(".toml")


def my_model():
    """The config function that you already have."""
    config = llama3_debugmodel()
    config.model_spec.model.layers = config.model_spec.model.layers[:1]
    config.training.local_batch_size = 1
    config.training.seq_len = 128
    config.training.steps = 30
    return config


def island():
    """The same model as one island of a DiLoCo run."""
    settings = {"island.id": os.environ["ISLAND"], "lighthouse.address": os.environ["LIGHTHOUSE"]}
    return with_diloco(my_model, FILE, settings)


if __name__ == "__main__":  # the islands import this file too
    run = api.train(FILE, {"job.base": "own_config:my_model"})
    print("training loss by step:", run.curve())
