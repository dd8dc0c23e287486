"""A third-party codec: eight bytes a value."""

from dataclasses import dataclass

import torch

from torchtitan_diloco.outer.codec.codec import Codec, Kernel, Wire
from torchtitan_diloco.outer.codec.registry import register_codec


class Float64Kernel(Kernel):
    def __init__(self, size: int) -> None:
        self.size = size

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        wire[0].copy_(values.double().view(torch.uint8))

    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        out.copy_(wire[0].clone().view(torch.float64))
        if share is not None:
            out.mul_(share)


@dataclass(frozen=True, slots=True)
class Float64(Codec):
    @property
    def unit(self) -> int:
        return 1

    def sections(self, numel: int) -> tuple[int, ...]:
        return (8 * numel,)

    def kernel(self, size: int, device: torch.device) -> Kernel:
        return Float64Kernel(size)


register_codec("acme", Float64)
