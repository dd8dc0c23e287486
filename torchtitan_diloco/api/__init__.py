"""Train, inspect, evaluate and export runs from Python.

Import these names with ``from torchtitan_diloco import api``. That import does not load PyTorch.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from torchtitan_diloco.api.branching import branch
from torchtitan_diloco.api.run import Evaluation, Run
from torchtitan_diloco.api.training import TrainingFailed, init, prepare, train
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.outer.optim.registry import register_outer_optimizer

if TYPE_CHECKING:
    from torchtitan_diloco.exchange.transport import register_transport
    from torchtitan_diloco.outer.codec.registry import register_codec
    from torchtitan_diloco.outer.merge.registry import register_merge_rule
    from torchtitan_diloco.semi_sync.base import register_semi_sync

__all__ = [  # noqa: RUF022 (the order of the reference page)
    "init",
    "prepare",
    "train",
    "branch",
    "Run",
    "Evaluation",
    "load_config",
    "UserError",
    "Resumable",
    "TrainingFailed",
    "register_outer_optimizer",
    "register_merge_rule",
    "register_codec",
    "register_transport",
    "register_semi_sync",
]

_NEEDING_TORCH = {
    "register_merge_rule": "outer.merge.registry",
    "register_codec": "outer.codec.registry",
    "register_transport": "exchange.transport",
    "register_semi_sync": "semi_sync.base",
}
"""The module of each name that is imported on first use."""


def __getattr__(name: str) -> Any:
    if name not in _NEEDING_TORCH:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"torchtitan_diloco.{_NEEDING_TORCH[name]}"), name)


def __dir__() -> list[str]:
    return __all__
