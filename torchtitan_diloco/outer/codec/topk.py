"""topk: the k largest of every 4096 values, as 8-bit integers with their indices (as in SparseLoCo, 2508.15706).

Layout, with n = ceil(numel / 4096) chunks: n scales (bfloat16), n * k signed bytes, n * 3k/2 bytes of indices. A partial last
chunk is zero-padded to full size. Values in a chunk are sorted by decreasing magnitude. Two 12-bit indices p, q take three
bytes: p & 255, (p >> 8)|((q & 15) << 4), q >> 4.

Magnitudes are compared as float32 bits without the sign and the lowest 12 (to one part in 2048), and ties go to the lower
index, so selection and order do not depend on the implementation. The k values are quantized as one int8 block. That costs
2.5 bytes per sent value instead of bfloat16's 3.5, with an error that is small next to that of sparsification. A chunk
containing NaN or infinity sends only NaN.
"""

from dataclasses import dataclass

import torch

from torchtitan_diloco.outer.codec.codec import Codec, Kernel, Wire
from torchtitan_diloco.outer.codec.integer import Quantizer
from torchtitan_diloco.outer.kernels.constants import int32
from torchtitan_diloco.outer.sparsity import CHUNK, DEFAULT_DENSITY, kept_per_chunk

MAGNITUDE_BITS = 0x7FFFF000


@dataclass(frozen=True, slots=True)
class TopK(Codec):
    """Send a fraction ``density`` of the values, rounded to an even k per chunk; (2.5 k + 2) / 4096 bytes per value."""

    density: float = DEFAULT_DENSITY
    stochastic: bool = False

    def __post_init__(self) -> None:
        if not 0 < self.density <= 1:
            raise ValueError(f"density must be above 0 and at most 1, got {self.density}")

    @property
    def k(self) -> int:
        return kept_per_chunk("topk", self.density)

    @property
    def unit(self) -> int:
        return CHUNK

    def sections(self, numel: int) -> tuple[int, ...]:
        chunks = -(-numel // CHUNK)
        return 2 * chunks, self.k * chunks, 3 * self.k // 2 * chunks

    def kernel(self, size: int, device: torch.device) -> Kernel:
        return TopKKernel(size, self.k, self.stochastic, device)


class TopKKernel(Kernel):
    """Select by unique keys, with the magnitude in the high bits and the index in the low bits."""

    def __init__(self, size: int, k: int, stochastic: bool, device: torch.device) -> None:
        rows = size // CHUNK
        self.size = size
        self._k = k
        self._shape = (rows, CHUNK)
        self._quantizer = Quantizer(rows * k, k, 127, stochastic, device)
        self._backwards = torch.arange(CHUNK - 1, -1, -1, dtype=torch.int32, device=device)
        self._keys = torch.empty(self._shape, dtype=torch.int32, device=device)
        self._top = torch.empty(rows, k, dtype=torch.int32, device=device)
        self._places = torch.empty(rows, k, dtype=torch.int64, device=device)
        self._values = torch.empty(rows, k, device=device)
        self._low, self._high = torch.empty(2, rows * k // 2, dtype=torch.int32, device=device)
        self._magnitude = int32(MAGNITUDE_BITS, device)
        self._four, self._eight, self._fifteen = (int32(n, device) for n in (4, 8, 15))

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        scales, codes, places = wire
        rows = values.view(self._shape)
        torch.bitwise_and(rows.view(torch.int32), self._magnitude, out=self._keys)
        self._keys.bitwise_or_(self._backwards)
        torch.topk(self._keys, self._k, dim=1, sorted=True, out=(self._top, self._places))
        torch.gather(rows, 1, self._places, out=self._values)
        position = first // CHUNK * self._k
        integers = self._quantizer.quantize(self._values.view(-1), scales, seed, position)
        codes.view(torch.int8).copy_(integers)
        self._pack_places(places.view(-1, 3))

    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        scales, codes, places = wire
        self._unpack_places(places.view(-1, 3))
        self._values.view(-1).copy_(codes.view(torch.int8))
        self._values.mul_(self._quantizer.factors(scales, share))
        out.zero_().view(self._shape).scatter_(1, self._places, self._values)

    def _pack_places(self, bytes_: torch.Tensor) -> None:
        """Pack the indices into ``bytes_`` (uint8 ``[rows * k / 2, 3]``)."""
        pairs = self._places.view(-1, 2)
        low, high = self._low, self._high
        # A copy to uint8 keeps the low eight bits.
        low.copy_(pairs[:, 0])
        bytes_[:, 0].copy_(low)
        low.bitwise_right_shift_(self._eight)
        high.copy_(pairs[:, 1]).bitwise_and_(self._fifteen).bitwise_left_shift_(self._four)
        bytes_[:, 1].copy_(low.bitwise_or_(high))
        high.copy_(pairs[:, 1])
        bytes_[:, 2].copy_(high.bitwise_right_shift_(self._four))

    def _unpack_places(self, bytes_: torch.Tensor) -> None:
        pairs = self._places.view(-1, 2)
        low, high = self._low, self._high
        high.copy_(bytes_[:, 1]).bitwise_and_(self._fifteen).bitwise_left_shift_(self._eight)
        low.copy_(bytes_[:, 0]).bitwise_or_(high)
        pairs[:, 0].copy_(low)
        high.copy_(bytes_[:, 1]).bitwise_right_shift_(self._four)
        low.copy_(bytes_[:, 2]).bitwise_left_shift_(self._four).bitwise_or_(high)
        pairs[:, 1].copy_(low)
