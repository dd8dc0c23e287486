"""Semi-synchronous training methods. Importing this package registers the built-in ones."""

from torchtitan_diloco.semi_sync.base import Discarded, Setup, make_method
from torchtitan_diloco.semi_sync.methods import diloco, none
from torchtitan_diloco.semi_sync.methods.decoupled.method import Decoupled
from torchtitan_diloco.semi_sync.methods.gossip.method import Gossip
from torchtitan_diloco.semi_sync.methods.sync.method import GradientSync

__all__ = ["Decoupled", "Discarded", "Gossip", "GradientSync", "Setup", "diloco", "make_method", "none"]
