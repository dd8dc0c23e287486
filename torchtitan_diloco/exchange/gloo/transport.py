"""Transport for islands that reach one another: Lighthouse membership, HTTP control plane, gloo data plane."""

import logging
import math
from dataclasses import replace

import torch

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.gloo.connection import Connection
from torchtitan_diloco.exchange.gloo.control_plane import ControlServer
from torchtitan_diloco.exchange.gloo.peers import Peer
from torchtitan_diloco.exchange.gloo.slot_exchange import SlotExchange
from torchtitan_diloco.exchange.gloo.state_transfer import Handover, StateTransfer
from torchtitan_diloco.exchange.transport import (
    DrainDelay,
    Hello,
    Joined,
    LineageSuperseded,
    Merge,
    Outcome,
    Transport,
    Waiting,
    register_transport,
)
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.outer.outage import Outage
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.slots import ENDLESS, Pace, SlotClock
from torchtitan_diloco.outer.state import OuterState, OuterStep
from torchtitan_diloco.util.network import advertised
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)


@register_transport("gloo")
class GlooTransport(Transport):
    """A gateway's transport, on rank 0. It serves one ``join``, and the island builds another to join again.

    ``Connection`` knows who is in the run, ``SlotExchange`` exchanges slots with those islands, and ``StateTransfer``
    serves and downloads the outer state. This class has no thread of its own. It opens and closes the three in the
    right order.
    """

    def __init__(
        self, island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig, merge: Merge
    ) -> None:
        if not lighthouse.address:
            raise UserError(
                "lighthouse.address is empty: start one with `torchtitan-diloco lighthouse` and give its address "
                '(http://HOST:PORT), or set semi_sync.method = "none" to train one island alone'
            )
        self._host = advertised(island.advertise, lighthouse.address)
        self._port = island.port
        # The island assigns ``awake`` after this constructor, so it is looked up at each call.
        self._connection = Connection(
            lighthouse, RunKey.of(transport), lambda: self.awake(), transport.exchange_timeout_s
        )
        self._slots = SlotExchange(self._host, transport, merge, self._connection)
        self._slots.unmerged_timeout_s = island.unmerged_timeout_s
        self._states = StateTransfer(self._connection, self._slots.report_wait)
        self._drain_delay = DrainDelay()
        self._left = False
        self._step_s = 0.0
        self._saved_standing = 0.0  # the island has saved, or has been asked to save, at least this much
        self._clock: SlotClock | None = None  # only of a run in which sites may overtake
        self._is_held = False  # an outcome waits for the Lighthouse

    def join(self, hello: Hello, state: OuterState) -> Joined:
        # Peers connect as soon as the Lighthouse lists this island, so it must accept messages and serve its state
        # before the connection opens.
        slots = self._slots
        self._connection.activity = self.activity
        if self._connection.config.overtake and hello.clock and hello.clock.budget:
            self._clock = hello.clock
        slots.open(hello, self._states.record)
        ticket = self._connection.key.ticket(hello.run_id, hello.member)
        server = ControlServer(
            self._host, self._port, ticket, hello.settings, slots.deliver, slots.first_with
        )
        server.defaults = hello.defaults.values
        server.on_probe = self._connection.links.answer
        # Islands that start together find the newest checkpoint among them.
        self._saved_standing = math.inf if hello.together else hello.restored_standing
        self._states.serve(server, state, hello.step)
        if hello.finished:
            self._connection.retire()
        # The final state needs no bootstrap agreement and is served immediately.
        phase = "ready" if hello.finished else "joining"
        me = Peer(
            island=hello.island,
            incarnation=hello.incarnation,
            run_id=hello.run_id,
            started=hello.started,
            phase=phase,
            renewals=0,
            url=server.url,
            store=slots.data_plane.address,
            slot=state.slot,
            tokens_total=state.standing,
        )
        self._connection.open(me, slots, hello, state)
        slots.start()
        if hello.finished:
            self.publish(state)
        return self._states.join(hello, state, self._adopted)

    def heal(self, state: OuterState) -> Joined:
        if self._connection.superseded:
            raise LineageSuperseded("the others continued from a history with more tokens")
        return self._states.rendezvous.heal(state, has_offers=self._slots.has_offers)

    def _adopted(self, state: OuterState, step: int) -> None:
        self.progress(step)
        self.publish(state)

    def reached(self) -> int:
        return self._states.rendezvous.reached()

    def progress(self, step: int) -> None:
        self._states.progress(step)
        self._drain_delay.stepped()
        self._connection.pace = Pace(self._step_s, step) if self._step_s else None

    def fastest_peer(self, step_s: float) -> Pace | None:
        self._step_s = step_s
        return self._connection.fastest_peer()

    @property
    def lacks_coordinator(self) -> bool:
        return self._connection.membership.link.lost_since is not None

    def is_stuck(self, waited_s: float) -> bool:
        return self._slots.is_stuck(waited_s)

    def outage_of_peers(self) -> Outage:
        return self._connection.outage_of_peers()

    def publish(self, state: OuterState) -> None:
        self._states.publish(state)
        self._connection.marker.hold(state)
        self._connection.marker.is_ending &= self._is_ending()  # the budget may have been raised
        self._connection.announce(state.slot, state.standing)
        self._slots.skip_to(state.slot)

    def offer(self, header: Header, payload: torch.Tensor, outer_step: OuterStep) -> None:
        self._slots.offer(header, payload, outer_step)

    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        self._connection.check_outage()
        if self._connection.superseded:
            return Outcome(slot, "behind", reason="the run continues from another history")
        # A slot that has already ended keeps its outcome, because peers may have committed it too.
        if self._connection.excluded and not self._slots.has_result(slot):
            return Outcome(slot, "behind", reason=self._connection.excluded)
        if self._connection.has_given_up() and (self._is_held or not self._slots.has_result(slot)):
            # Peers treat this as a crash; the island learns the outcome when it rejoins.
            return Outcome(slot, "withdrawn", reason="with a route down, the slot's outcome cannot be known")
        if (outcome := self._slots.peek(slot, timeout_s)) is None:
            return None
        self._is_held = self._is_ending() and not self._may_end(outcome)
        if self._is_held:
            time.sleep(timeout_s)
            return None
        outcome = self._slots.result(slot, 0.0)
        if outcome is None or outcome.status != "committed":
            return outcome
        return replace(outcome, needs_checkpoint=self._needs_checkpoint(outcome))

    def _is_ending(self) -> bool:
        """Whether the committed slots have spent the budget, in a run in which sites may overtake."""
        state = self._states.latest
        return bool(self._clock and state and self._clock.amended(state.amendments).steps != ENDLESS)

    def _may_end(self, outcome: Outcome) -> bool:
        """Whether the Lighthouse knows that the budget is spent. Raises Resumable if another history has ended the run.

        A queued site that does not know it would overtake this island, and finish a second model.
        """
        connection = self._connection
        marker = connection.marker
        if marker.is_ending:
            return True
        if not marker.mark_ending():
            if not self._is_held:
                logger.warning(
                    "the run's last slots wait for the Lighthouse, which must record that the run is ending"
                )
            return False
        peers = {*outcome.members, *(member.island for member in connection.members())}
        if rivals := set(marker.finished_islands(connection.primary.standing)) - peers:
            connection.give_up()
            raise Resumable(f"islands {sorted(rivals)} have finished the run while this island was cut off")
        return True

    def _needs_checkpoint(self, outcome: Outcome) -> bool:
        """Whether this is the first slot without a peer that has left.

        Until this island saves again, that peer's checkpoint is the newer one. After a crash, neither could resume alone.
        """
        entries = self._connection.primary.saved.islands
        departed = [entry.standing for island, entry in entries.items() if island not in outcome.members]
        before = self._saved_standing
        self._saved_standing = max([before, *departed])
        return self._saved_standing > before

    def offline_reason(self) -> str:
        timeout_s = self._slots.unmerged_timeout_s
        # Without a quorum, the islands cannot agree on which of them leaves.
        excess_s = self._slots.blocked_s - self._connection.config.patience_s
        has_no_quorum = 0 < 2 * timeout_s < excess_s
        activity = self.activity if self._connection.is_hung else None
        hangs_repeatedly = activity is not None and 0 < timeout_s < activity.note_exclusion()
        if not (self._connection.is_overdue or has_no_quorum or hangs_repeatedly):
            return ""
        why = self._connection.excluded or f"it has waited for {self._slots.waiting}"
        return f"none of this island's work was merged within island.unmerged_timeout_s: {why}"

    def may_have_sent(self, slot: int) -> bool:
        return self._slots.has_sent(slot)

    def withdraw(self) -> None:
        self._connection.give_up()
        self._slots.withdraw()

    def waiting(self) -> Waiting | None:
        if (waiting := self._slots.waiting) is None:
            return None
        progress = self._slots.traffic.progress(waiting.slot) or self._states.rendezvous.progress()
        return waiting.more(progress)

    @property
    def is_rolled_back(self) -> bool:
        return self._connection.is_rolled_back

    @property
    def confirming(self) -> bool:
        return self._slots.confirming

    def handover(self, num_islands: int) -> Handover:
        """Return the means to pass the model on, for a member that has no open slot and will offer none."""
        return self._states.handover(num_islands)

    def stop(self) -> None:
        self._states.stop()

    def leave(self, reason: str) -> str:
        if self._left:
            return ""
        warning = ""
        self._connection.retire()
        if self._connection.is_open:
            self._slots.flush()  # peers may still need this island's last confirmation
            if reason == "drain":
                self._drain_delay.stay(lambda: len(self._connection.members()) > 1)
            elif reason == "done":
                warning = self._states.finish()
            # A job that is still queued finds no peer, and learns from this mark how far the run has come.
            self._connection.marker.mark_departure(reason)
        returns_soon = reason in ("failure", "rollback")
        self._connection.close("lost" if returns_soon else "left")
        self._left = True
        self._slots.stop()
        self._states.close()
        self._slots.data_plane.close()
        return warning
