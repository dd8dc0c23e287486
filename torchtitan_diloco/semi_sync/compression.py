"""Compress pseudo-gradients: per-fragment codecs, error-feedback residuals and the merger of received payloads."""

import re
from collections.abc import Iterable, Sequence

import torch

from torchtitan_diloco.config.schema.semi_sync import (
    CodecConfig,
    MergeConfig,
    OptimizerStateConfig,
    OuterConfig,
)
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.outer_factory import build_codec, build_merger
from torchtitan_diloco.outer.codec import ErrorFeedback, noise_seed
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.jit import want_outer_step, warm_up
from torchtitan_diloco.outer.kernels.tiles import Values, whole
from torchtitan_diloco.util.phases import timed


def compile_kernels(sizes: Sequence[int]) -> None:
    """Compile the kernels for flat tensors of these sizes now, rather than during the first slots."""
    want_outer_step(sizes)
    warm_up()


def has_island_residuals(names: Iterable[str]) -> bool:
    """Return whether a checkpoint has ``residual.<fragment>``, and not only the residuals of owned slices."""
    return any(re.fullmatch(r"residual\.\d+", name) for name in names)


class Compressor:
    """The gateway's encoder. The data path encodes, the training thread finalizes, and the exchange thread uses ``merge``.

    Error feedback keeps one float32 residual per fragment, plus one for the slices that the island owns (see
    ``outer.merge.merger``). An encoded delta lives until its slot ends. Encoding only proposes a new residual, and
    ``settle`` adopts it, so a delta that is not merged leaves the residual as it was.
    """

    def __init__(
        self,
        config: CodecConfig,
        merge: MergeConfig,
        fragments: Sequence[Fragment],
        run_id: str,
        island: int,
        islands: int = 1,
        moments: OptimizerStateConfig | None = None,
        hub_clock: bool = False,
        outer: OuterConfig | None = None,
    ) -> None:
        """Prepare the codecs for a run with ``islands`` initial members.

        Raises UserError for an unsupported codec setting, or an unknown codec or merge rule.
        """
        moments = moments or OptimizerStateConfig()
        try:
            self._codec = build_codec(config)
            self.merge = build_merger(
                config, merge, moments, fragments, run_id, island, islands, hub_clock=hub_clock, outer=outer
            )
        except ValueError as error:
            raise UserError(str(error)) from error
        self._run_id = run_id
        self._island = island
        self._encoders = self.merge.make_plans()
        self._feedback = (
            [ErrorFeedback(encoder, decay=config.error_decay) for encoder in self._encoders]
            if config.error_feedback
            else None
        )
        compile_kernels([fragment.numel for fragment in fragments])

    @timed("encode")
    def encode(self, fragment: int, slot: int, delta: Values, **moments: torch.Tensor) -> torch.Tensor:
        """Encode a float32 delta, which may be overwritten, and the slot's moments as a uint8 payload.

        A lossy codec without error feedback fuses the subtraction with the encoding: it has ``PseudoGradient.read`` compute
        one tile at a time, so no float32 copy of the delta is made.
        """
        if self._codec.is_plain and not self._feedback:
            encoded = whole(delta).view(torch.uint8)  # float32 values are their own encoding
            return self.merge.pack(fragment, slot, encoded, moments)
        encoded = buffer_pool.empty(self._encoders[fragment].nbytes, torch.uint8)
        # The noise depends only on the slot and the sender, so a resumed or replayed run rounds alike.
        seed = noise_seed(self._run_id, slot, fragment, self._island) if self._codec.stochastic else None
        if self._feedback:
            self._feedback[fragment].propose(whole(delta), encoded, seed)
        else:
            self._encoders[fragment].encode(delta, encoded, seed)
        return self.merge.pack(fragment, slot, encoded, moments)

    def blank(self, fragment: int, slot: int = 0) -> torch.Tensor:
        """Return a placeholder payload for an unusable delta, which the header excludes from the merge."""
        return buffer_pool.empty(sum(self.merge.sizes(fragment, slot)), torch.uint8).zero_()

    def settle(self, fragment: int, slot: int, committed: bool, counted: bool) -> None:
        """Finalize a slot. The residual is updated only if this island's payload ``counted`` in the merge."""
        self.merge.settle(fragment, slot, committed=committed)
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
        feedbacks = self._feedback if has_island_residuals(tensors) else None
        for i, feedback in enumerate(feedbacks or ()):
            saved = tensors.get(f"residual.{i}")
            if saved is None or saved.shape != feedback.residual.shape:
                raise ValueError(f"the residual of fragment {i} is missing or does not fit")
            feedback.residual = saved
        self.merge.restore(tensors)
