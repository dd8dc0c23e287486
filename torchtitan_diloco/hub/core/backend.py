"""Backend that receives, merges and holds the hub's tensors, in this process or in a worker pool."""

from collections.abc import Sequence
from typing import Any

import torch

from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.hub.storage.result_log import LogEntry, ResultFiles, ResultLog
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.kernels.jit import want_outer_step
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import OuterState, OuterStep, OuterStepResult


class MergeBackend:
    """The in-process backend.

    A backend makes no decisions. It is called on the hub's event loop, and leaves a merge's work to its `MergeJob`.
    """

    remote = False
    """Whether islands transfer payloads to and from remote workers."""

    def merger(self, spec: RunSpec) -> Merger:
        """Build the run's merger. Raises ValueError, TypeError or ArithmeticError for invalid settings."""
        want_outer_step(spec.sizes)
        return spec.merger()

    def upload(self, kind: str, fragment: int, nbytes: int, member: Member) -> Upload:
        """Allocate a buffer for a fragment's "payload", "anchor" or "momentum". Raises RequestError."""
        return Upload(nbytes)

    def job(
        self, slot: int, fragment: int, contributions: list[Contribution], merger: Merger, state: OuterState
    ) -> MergeJob:
        """Create the job that merges a slot into the fragment held in ``state``."""
        return MergeJob(slot, fragment, contributions, merger, state.outer_step(fragment, slot))

    def result_files(self) -> ResultFiles | None:
        """Return the storage of logged results, unless it is the log's own folder."""
        return None

    def replay(self, log: ResultLog, entry: LogEntry, merger: Merger, state: OuterState) -> OuterStepResult:
        """Repeat the outer step of a logged result. Raises RequestError, OSError or ValueError if it is unreadable."""
        record = entry.record
        fragment = entry.record.slot % len(state.states)
        payload = log.payload(entry.parent)
        step = state.outer_step(fragment, record.slot)
        return replay_result(
            merger, fragment, payload, step, record.weights, record.discounts, record.is_carried
        )

    async def sync(self) -> bool:
        """Poll remote uploads and return whether any progressed. Raises WorkerLost or Fenced."""
        return False

    def describe(self) -> list[dict[str, Any]]:
        """Describe the workers for the status endpoint."""
        return []


def replay_result(
    merger: Merger,
    fragment: int,
    payload: torch.Tensor,
    step: OuterStep,
    weights: Sequence[float] = (),
    discounts: Sequence[float] = (),
    is_carried: bool = False,
) -> OuterStepResult:
    """Apply an encoded result that was read from disk. Raises ValueError if it cannot be decoded."""
    try:
        merged = merger.decode(fragment, payload, lazily=True)
        return step(merged.weighted(weights, discounts, is_carried=is_carried))
    except (IndexError, RuntimeError) as error:
        raise ValueError(f"its result is damaged: {error}") from error
