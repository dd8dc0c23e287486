"""Local SGD: DiLoCo with outer lr 1 and no momentum, so that the anchor is the mean of the parameters."""

from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.semi_sync.base import Setup, register_semi_sync
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo


@register_semi_sync("local_sgd")
class LocalSGD(DiLoCo):
    """The anchor becomes the weighted mean of the islands' parameters (``semi_sync.outer`` is not used)."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, OuterSGD(lr=1.0))
