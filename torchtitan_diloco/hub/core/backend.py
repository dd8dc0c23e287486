"""Where the hub's tensors are received, merged and kept: in this process, or (``crew``) spread over workers."""

from typing import Any

from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import OuterState


class MergeBackend:
    """In this process."""

    far = False
    """Whether islands send and fetch bulk somewhere else."""

    def merger(self, terms: RunSpec) -> Merger:
        """Of a run with these settings. Raises ValueError, TypeError or ArithmeticError where no hub could merge by them."""
        return terms.merger()

    def upload(self, kind: str, fragment: int, nbytes: int, member: Member) -> Upload:
        """Where something of a fragment goes: a "payload", "anchor" or "momentum". Raises Refusal."""
        return Upload(nbytes)

    def job(
        self, slot: int, fragment: int, contributions: list[Contribution], merger: Merger, state: OuterState
    ) -> MergeJob:
        """The merge of a slot on the fragment as it is in ``state``."""
        return MergeJob(slot, fragment, contributions, merger, state.outer_step(fragment, slot))

    async def sync(self) -> bool:
        """Learn what has arrived elsewhere; whether anything has. Raises Lost or Fenced."""
        return False

    def describe(self) -> list[dict[str, Any]]:
        """The workers, for people."""
        return []
