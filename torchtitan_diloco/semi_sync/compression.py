"""Compress pseudo-gradients: per-fragment codecs, error-feedback residuals and the merger of received payloads."""

from collections.abc import Sequence

import torch

from torchtitan_diloco.config.schema.outer import CodecConfig, MergeConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.codec import ErrorFeedback, SlicedPlan, make_codec, noise_seed
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.flat_view import Values, whole
from torchtitan_diloco.outer.kernels.jit import want, warm_up
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.merge.slices import count_for, cut
from torchtitan_diloco.outer.merge.weighted_mean import ELEMENTWISE

LARGE = 16_000_000
"""Fragment size in elements (64 MB of float32) from which the outer step justifies numba's cost of a second and 100 MB."""


class Compressor:
    """The gateway's encoder. The training thread encodes and finalizes; the exchange thread uses ``merge``.

    Error feedback keeps one float32 residual per fragment, plus one for the slices that the island owns (see
    ``outer.merge.slices``). An encoded delta lives until its slot ends.
    """

    def __init__(
        self,
        config: CodecConfig,
        merge: MergeConfig,
        fragments: Sequence[Fragment],
        run_id: str,
        island: int,
        islands: int = 1,
    ) -> None:
        """Prepare the codecs for a run with ``islands`` initial members.

        Raises UserError for an unsupported codec setting, or an unknown codec or merge rule.
        """
        if merge.method != "mean":
            raise UserError(f'semi_sync.merge.method: "{merge.method}" is not a merge rule; use "mean"')
        try:
            codec = make_codec(
                config.wire, block=config.block, density=config.density, rounding=config.rounding
            )
        except ValueError as error:
            raise UserError(f"semi_sync.codec: {error}") from error
        slices = count_for(islands) if merge.method in ELEMENTWISE else 1
        self._codec = codec
        self._run_id, self._island = run_id, island
        self._encoders = [SlicedPlan(codec, cut(f.numel, codec.unit, slices)) for f in fragments]
        # The merger needs separate plans, because a plan is not thread-safe.
        self.merge = Merger(codec, merge.weight, fragments, slices, config.error_feedback, run_id, island)
        self._feedback = (
            [ErrorFeedback(encoder) for encoder in self._encoders] if config.error_feedback else None
        )
        if max((f.numel for f in fragments), default=0) >= LARGE:
            want("step_sgd")
        warm_up()  # compile now rather than during the first slots

    def encode(self, fragment: int, slot: int, delta: Values) -> torch.Tensor:
        """Encode a float32 delta, which may be overwritten, as a uint8 payload.

        Each tile is encoded while it is in the CPU cache, so the delta passes through memory once.
        """
        if self._codec.is_plain and not self._feedback:
            return whole(delta).view(torch.uint8)  # lossless, so no encoding is needed
        buffer = self._payload(fragment)
        seed = noise_seed(self._run_id, slot, fragment, self._island) if self._codec.stochastic else None
        if self._feedback:
            self._feedback[fragment].propose(whole(delta), buffer, seed)
        else:
            self._encoders[fragment].encode(delta, buffer, seed)
        return buffer

    def blank(self, fragment: int) -> torch.Tensor:
        """Return a placeholder payload for an unusable delta, which the header excludes from the merge."""
        return self._payload(fragment).zero_()

    def _payload(self, fragment: int) -> torch.Tensor:
        return buffer_pool.empty(self._encoders[fragment].nbytes, torch.uint8)

    def settle(self, fragment: int, slot: int, committed: bool, counted: bool) -> None:
        """Finalize a slot. The residual is updated only if this island's payload ``counted`` in the merge."""
        self.merge.settle(fragment, slot, committed)
        if self._feedback and self._feedback[fragment].is_open:
            if counted:
                self._feedback[fragment].commit()
            else:
                self._feedback[fragment].abandon()

    def reset(self, fragment: int) -> None:
        """Drop a fragment's residuals, which are stale after a heal."""
        self.merge.reset(fragment)
        if self._feedback:
            self._feedback[fragment].abandon()
            self._feedback[fragment].forget()

    def residuals(self) -> dict[str, torch.Tensor]:
        """Return the residuals to checkpoint: ``residual.<fragment>`` and those of ``Merger``."""
        deltas = {f"residual.{i}": f.residual for i, f in enumerate(self._feedback or ())}
        return deltas | self.merge.residuals()

    def restore(self, tensors: dict[str, torch.Tensor]) -> None:
        """Load residuals, starting from zero if error feedback was off. Raises ValueError if one is missing or has the wrong
        length.
        """
        feedbacks = self._feedback if any(name.startswith("residual.") for name in tensors) else None
        for i, feedback in enumerate(feedbacks or ()):
            saved = tensors.get(f"residual.{i}")
            if saved is None or saved.shape != feedback.residual.shape:
                raise ValueError(f"the residual of fragment {i} is missing or does not fit")
            feedback.residual = saved
        self.merge.restore(tensors)
