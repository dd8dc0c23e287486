"""Base class of codecs with one scale per block of consecutive values."""

from dataclasses import dataclass

from torchtitan_diloco.outer.codec.codec import Codec
from torchtitan_diloco.outer.registry import LARGEST_BLOCK

FUSED_VALUES = 1 << 20
"""Chunk size of the compiled kernels. They pass over a chunk once, so call overhead matters more than the cache.

RDA's norms are added up chunk by chunk, so event tapes depend on this value.
"""


@dataclass(frozen=True, slots=True)
class BlockCodec(Codec):
    """A scale for each ``block`` values. Raises ValueError unless block is an even number from 2 to 65536."""

    block: int = 64
    stochastic: bool = False

    def __post_init__(self) -> None:
        if not 2 <= self.block <= LARGEST_BLOCK or self.block % 2:
            raise ValueError(f"block must be an even number from 2 to {LARGEST_BLOCK}, got {self.block}")

    @property
    def cached_values(self) -> int:
        return FUSED_VALUES

    @property
    def unit(self) -> int:
        return self.block
