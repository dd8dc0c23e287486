"""Add DiLoCo to your own TorchTitan 0.5 config function. own_config.toml has the settings that DiLoCo adds.

Train both islands on this machine:

    python own_config.py

Or use TorchTitan's entry point, in three terminals in this folder. In the last two, first run
`export LIGHTHOUSE=http://127.0.0.1:29510`.

    torchtitan-diloco lighthouse
    DILOCO_ISLAND=0 torchrun --standalone -m torchtitan.train --module own_config --config island
    DILOCO_ISLAND=1 torchrun --standalone -m torchtitan.train --module own_config --config island
"""

import os
from pathlib import Path

from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from torchtitan_diloco import api
from torchtitan_diloco.config_registry import with_diloco

FILE = Path(__file__).with_suffix(".toml")


def my_model():
    """The config function that you already have."""
    config = llama3_debugmodel(seq_len=128, attn_backend="flex")
    config.model.layers = config.model.layers[:1]
    config.training.num_tokens_per_microbatch_per_dp_rank = 128
    config.training.steps = 30
    return config


def island():
    """The same model as one island of a DiLoCo run."""
    return with_diloco(my_model, FILE, {"lighthouse.address": os.environ["LIGHTHOUSE"]})


if __name__ == "__main__":  # the islands import this file too
    run = api.train(FILE, {"job.base": "own_config:my_model"})
    print("training loss by step:", run.curve())
