"""The link between an island's ranks and the gateway's network threads."""

from collections.abc import Callable
from concurrent.futures import wait
from typing import TypeVar

from torchtitan_diloco.exchange.gossip.mailbox import Mailbox
from torchtitan_diloco.exchange.gossip.state_transfer import serve_state
from torchtitan_diloco.exchange.transport import Waiting
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.net.inbox import Status
from torchtitan_diloco.outer.spec import FINGERPRINT
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.methods.gossip.gateway import GossipMembership
from torchtitan_diloco.semi_sync.methods.gossip.mixer import Mixer
from torchtitan_diloco.semi_sync.methods.gossip.state import GossipState
from torchtitan_diloco.semi_sync.methods.gossip.turns import turn_of
from torchtitan_diloco.semi_sync.waiting import wait_for
from torchtitan_diloco.util.runtime import in_background, time

T = TypeVar("T")

POLL_S = 0.5


class Gateway:
    """Runs network calls in a background thread of rank 0, while the training threads of all ranks wait together.

    It exists on every rank, but only rank 0 is ever ``connected`` and has the three attributes below. So the work that
    ``run`` gets must look them up when it is called, not before.
    """

    mailbox: Mailbox
    mixer: Mixer
    membership: GossipMembership

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self.connected = False

    def connect(self, state: GossipState, final_round: int, trained: bool) -> None:
        """Open the mailbox and serve ``state`` to joining islands."""
        setup = self._setup
        assert setup.make_mailbox is not None
        settings = setup.settings | {FINGERPRINT: state.layout()}
        defaults = setup.defaults.as_begun() if state.round else setup.defaults
        status = Status(
            setup.island,
            setup.incarnation,
            turn=turn_of(state.round),
            trained=trained,
            settings=settings,
            defaults=defaults.values,
            defaults_source=defaults.source,
        )
        self.mailbox = setup.make_mailbox(status, setup.run_id, setup.group.awake)
        self.mixer = Mixer(setup.config, state, self.mailbox)
        self.membership = GossipMembership(setup, state, self.mailbox, final_round)
        self.connected = True
        self.mailbox.start_thread("gossip-serve", serve_state, self.mailbox, state.snapshot)

    def run(
        self, work: Callable[[], T], what: str, phase: Phase = "offer", *, is_download: bool = False
    ) -> T:
        """Run ``work`` on the gateway, and return its small result or raise its error on all ranks.

        A drain request stops the mailbox, which ends the work early.
        """
        setup = self._setup
        since = time.time()
        futures = [in_background(work)] if setup.group.is_gateway else []

        def waiting() -> Waiting:
            why = (self.connected and self.membership.obstacle) or what
            return Waiting("other islands", since, why, is_download=is_download)

        def poll() -> tuple[T] | None:
            # The tuple tells a result of None from no result.
            return (futures[0].result(),) if wait(futures, POLL_S).done else None

        with setup.drain.during(phase):
            (result,) = wait_for(
                setup.group, setup.trace, setup.drain, poll, waiting=waiting, on_drain=self._stop
            )
        return result

    def close(self, reason: str) -> None:
        if self.connected:
            self.connected = False
            self.mailbox.close("failed" if reason == "failure" else "left")
            self._setup.trace.event("leave", reason=reason)

    def _stop(self) -> None:
        if self.connected:
            self.mailbox.stopped.set()
