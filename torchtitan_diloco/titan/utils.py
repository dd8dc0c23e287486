"""TorchTitan helpers for the lower layers, imported on first use because TorchTitan takes seconds to load."""

import importlib
from typing import TYPE_CHECKING, Any

from torchtitan_diloco.titan.version import V04, require_supported_pair

if TYPE_CHECKING:
    import torch


def canonical_fqn(name: str) -> str:
    """Remove wrapper prefixes from a parameter name."""
    from torchtitan.components.checkpointer import utils

    return utils.canonical_fqn(name)


def init_optim_state(optimizer: "torch.optim.Optimizer") -> None:
    """Allocate the optimizer's state without changing the parameters."""
    utils = importlib.import_module(f"torchtitan.components.{'optim' if V04 else 'optimizer'}.utils")
    utils.init_optim_state(optimizer)


def tokenizer_class() -> Any:
    """Return our subclass of TorchTitan's wrapper of Hugging Face tokenizers."""
    require_supported_pair()
    from torchtitan_diloco.titan.tokenizer import Tokenizer

    return Tokenizer
