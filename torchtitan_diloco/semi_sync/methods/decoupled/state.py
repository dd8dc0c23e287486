"""The state that a decoupled island's turns share with its entry into the run."""

from torchtitan_diloco.exchange.decoupled import DecoupledTransport
from torchtitan_diloco.island.staging import Shards
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.methods.decoupled.gateway import Gateway
from torchtitan_diloco.semi_sync.methods.decoupled.replay import ReplayGateway
from torchtitan_diloco.semi_sync.methods.decoupled.unmerged import SavedProgress


class DecoupledState(LoopState):
    """Every rank has these attributes. On the gateway, the thread of a join sets them while the training thread waits.

    Attributes:
        gateway: None on the other ranks, and until the island has joined.
        hub_keeps_deltas: Whether the hub merges the deltas of an island that has left. False on the other ranks.
        saved_progress: The unmerged deltas, from a stop until the next job has joined.
        references: This rank's shards of each fragment, as they were before its unsent progress.
        off_anchor: The fragments whose reference is not their anchor.
    """

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self.gateway: Gateway | None = None
        self.hub_keeps_deltas = False
        self.saved_progress = SavedProgress(setup.trace.folder)
        self.references: list[Shards] = [{} for _ in self.fragments]
        self.off_anchor: set[int] = set()

    def start_gateway(self, transport: DecoupledTransport, step: int) -> None:
        """Begin to follow the hub at ``step``. Gateway only."""
        gateway_class = ReplayGateway if self.setup.config.decoupled.replay else Gateway
        self.gateway = gateway_class(self, transport, step)

    def rebase(self, index: int, alpha: float) -> None:
        """Put the fragment's unsent progress on top of its new anchor."""
        anchor = self.fetch_anchor(index)
        self.parameters.rebase(self.fragments[index], self.references[index], anchor, alpha)
        self.references[index] = anchor
        self.off_anchor.discard(index)

    def begin_at_anchor(self, index: int, alpha: float = 0.0) -> None:
        self.references[index] = self.fetch_anchor(index)
        self.off_anchor.discard(index)
        self.drop_unsent(index, alpha)

    def drop_unsent(self, index: int, alpha: float = 0.0) -> None:
        """Set a fragment to ``alpha * local + (1 - alpha) * reference`` and reset its counters."""
        self.parameters.load(self.fragments[index], self.references[index], alpha)
        self.counters.reset(index)
        if self.gateway:
            self.gateway.restart(index)

    def unmerged_tokens(self, index: int) -> int:
        return self.counters.tokens[index] + self.token_account.in_flight(index)
