"""Compiled CPU codec kernels (see ``outer.kernels.jit``), faster than the torch kernels and bitwise identical."""

from collections.abc import Sequence

import numpy as np
import torch

from torchtitan_diloco.outer.codec.codec import Kernel, Wire, sum_in_lanes
from torchtitan_diloco.outer.codec.noise import STEP
from torchtitan_diloco.outer.kernels.jit import Loop, ready, want

WIDTH, GROUP = 32, 4096
"""``numba_sums`` adds the squares of each ``GROUP`` values into ``WIDTH`` partial sums."""


def compiled(kernel: Kernel, wire: str, block: int, stochastic: bool, device: torch.device) -> Kernel:
    """On a CPU, wrap the kernel to use compiled code once that is ready. ``wire`` is "int8", "int4" or "fp4"."""
    if device.type != "cpu":
        return kernel
    want("step_sgd")  # numba is being loaded anyway
    return CompiledKernel(kernel, wire, block, stochastic)


class FusedSums(Kernel):
    """Adds a kernel of ``numba_sums``, which serves once it has been requested and compiled."""

    def _set_up(self, wire: str, block: int) -> None:
        self._name, self._block = f"sum_{wire}", block
        self._squares = np.empty(-(-self.size // GROUP) * WIDTH, np.float32)

    def fused_sum(
        self,
        buffers: Sequence[torch.Tensor],
        starts: Sequence[int],
        shares: Sequence[float],
        out: torch.Tensor,
    ) -> bool:
        return out.is_cpu and self._run_fused(buffers, starts, shares, out.data_ptr(), square=False)

    def fused_square(
        self, buffers: Sequence[torch.Tensor], starts: Sequence[int], shares: Sequence[float]
    ) -> float | None:
        is_done = self._run_fused(buffers, starts, shares, self._squares.ctypes.data, square=True)
        return float(self._squares.astype(np.float64).sum()) if is_done else None

    def square(self, tile: torch.Tensor) -> float:
        return sum_in_lanes(tile.square_().numpy(), GROUP // WIDTH, WIDTH)

    def _run_fused(
        self, buffers: Sequence[torch.Tensor], starts: Sequence[int], shares: Sequence[float], out: int, square: bool
    ) -> bool:  # fmt: skip
        """The kernel takes addresses, so the plan must have checked the sizes of all tensors."""
        loop = None if self._block % WIDTH else ready(self._name)
        if loop is None or len(buffers) != len(shares) or not all(buffer.is_cpu for buffer in buffers):
            return False
        wires = np.array(
            [buffer.data_ptr() + start for buffer in buffers for start in (starts[0], starts[-1])], np.uint64
        )
        loop(wires, np.array(shares, np.float64), self._block, self.size, out, square)
        return True


class CompiledKernel(FusedSums):
    """A numba kernel for a block-scaled codec."""

    def __init__(self, otherwise: Kernel, wire: str, block: int, stochastic: bool) -> None:
        """Use the kernel ``otherwise`` until compilation finishes."""
        self.size = otherwise.size
        self._stochastic, self._otherwise = stochastic, otherwise
        self._encode, self._decode = want(f"encode_{wire}"), want(f"decode_{wire}")
        self._set_up(wire, block)
        if block % WIDTH == 0:
            want(self._name)

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        if not self._encode.done() or (loop := self._encode.result()) is None:
            return self._otherwise.encode(values, wire, seed, first)
        scales, codes = wire
        start, key = (first * STEP + seed) & 0xFFFFFFFF, seed >> 32
        arrays = values.numpy(), scales.numpy(), codes.numpy()
        loop(*arrays, self._block, self._stochastic, start, key)

    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        if (loop := self._decoder()) is None:
            return self._otherwise.decode(wire, out, share)
        self._sum(loop, wire, out, share, add=False)

    def add(self, wire: Wire, total: torch.Tensor, share: torch.Tensor | None, scratch: torch.Tensor) -> None:
        if (loop := self._decoder()) is None:
            return self._otherwise.add(wire, total, share, scratch)
        self._sum(loop, wire, total, share, add=True)

    def _decoder(self) -> Loop | None:
        return self._decode.result() if self._decode.done() else None

    def _sum(self, loop: Loop, wire: Wire, out: torch.Tensor, share: torch.Tensor | None, add: bool) -> None:
        scales, codes = wire
        part = 1.0 if share is None else share.item()
        loop(scales.numpy(), codes.numpy(), part, out.numpy(), self._block, add)
