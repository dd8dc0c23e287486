"""The state that a decoupled island's turns share with its entry into the run."""

from torchtitan_diloco.exchange.decoupled import DecoupledTransport
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.methods.decoupled.gateway import Gateway
from torchtitan_diloco.semi_sync.methods.decoupled.replay import ReplayGateway
from torchtitan_diloco.semi_sync.methods.decoupled.unmerged import SavedProgress
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop


class DecoupledState(OuterLoop):
    """Every rank has these attributes. On the gateway, the thread of a join sets them while the training thread waits.

    Attributes:
        gateway: None on the other ranks, and until the island has joined.
        hub_keeps_deltas: Whether the hub merges the deltas of an island that has left. False on the other ranks.
        saved_progress: The unmerged deltas, from a stop until the next job has joined.
    """

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self.gateway: Gateway | None = None
        self.hub_keeps_deltas = False
        self.saved_progress = SavedProgress(setup.trace.folder)

    def start_gateway(self, transport: DecoupledTransport, step: int) -> None:
        """Begin to follow the hub at ``step``. Gateway only."""
        gateway_class = ReplayGateway if self.setup.config.decoupled.replay else Gateway
        self.gateway = gateway_class(self, transport, step)
