"""TorchTitan helpers for the lower layers, imported on first use because TorchTitan takes seconds to load."""

import importlib
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from torchtitan_diloco.util.versions import TITAN_03, require_supported_pair

if TYPE_CHECKING:
    import torch


def canonical_fqn(name: str) -> str:
    """Remove wrapper prefixes from a parameter name."""
    from torchtitan.components.checkpointer import utils

    return utils.canonical_fqn(name)


def init_optim_state(optimizer: "torch.optim.Optimizer") -> None:
    """Allocate the optimizer's state without changing the parameters."""
    utils = importlib.import_module(f"torchtitan.components.{'optimizer' if TITAN_03 else 'optim'}.utils")
    utils.init_optim_state(optimizer)


def hf_obstacle(fields: dict[str, Any]) -> str:
    """Return why the structure of a config.json's model cannot be trained; "" if it can, or without ``transformers``."""
    if find_spec("transformers") is None:
        return ""
    from torchtitan_diloco.titan.hf.building import structure_obstacle

    return structure_obstacle(fields)


def tokenizer_class() -> Any:
    """Return our subclass of TorchTitan's wrapper of Hugging Face tokenizers."""
    require_supported_pair()
    from torchtitan_diloco.titan.loaders.tokenizer import Tokenizer

    return Tokenizer
