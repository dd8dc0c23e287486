"""Semi-synchronous training methods. Importing this package registers the built-in ones."""

from torchtitan_diloco.semi_sync.base import (
    Discarded,
    SemiSync,
    Setup,
    make_method,
    method_class,
    register_semi_sync,
)
from torchtitan_diloco.semi_sync.methods import diloco, local_sgd, none
from torchtitan_diloco.semi_sync.methods.decoupled.method import Decoupled
from torchtitan_diloco.semi_sync.methods.gossip.method import Gossip
from torchtitan_diloco.semi_sync.methods.sync.method import GradientSync

__all__ = [
    "Decoupled",
    "Discarded",
    "Gossip",
    "GradientSync",
    "SemiSync",
    "Setup",
    "diloco",
    "local_sgd",
    "make_method",
    "method_class",
    "none",
    "register_semi_sync",
]
