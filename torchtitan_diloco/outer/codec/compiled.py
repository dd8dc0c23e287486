"""Compiled CPU codec kernels (see ``outer.kernels.jit``), faster than the torch kernels and bitwise identical."""

import torch

from torchtitan_diloco.outer.codec.codec import Kernel, Wire
from torchtitan_diloco.outer.codec.noise import STEP
from torchtitan_diloco.outer.kernels.jit import MOST_THREADS, Loop, want


def compiled(kernel: Kernel, wire: str, block: int, stochastic: bool, device: torch.device) -> Kernel:
    """On a CPU, wrap the kernel to use compiled code once that is ready. ``wire`` is "int8" or "fp4"."""
    if device.type != "cpu" or torch.get_num_threads() > MOST_THREADS:
        return kernel
    want("step_sgd")  # numba is being loaded anyway
    return CompiledKernel(kernel, wire, block, stochastic)


class CompiledKernel(Kernel):
    """A numba kernel for a block-scaled codec."""

    def __init__(self, otherwise: Kernel, wire: str, block: int, stochastic: bool) -> None:
        """Use the kernel ``otherwise`` until compilation finishes."""
        self.size = otherwise.size
        self._block, self._stochastic, self._otherwise = block, stochastic, otherwise
        self._encode, self._decode = want(f"encode_{wire}"), want(f"decode_{wire}")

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
