"""N islands in one process on a virtual clock: the deterministic harness of protocol, algorithm and quality tests.

The protocol code is the production one; only its messages travel through a heap of events instead of sockets. Delays and
faults are scripted per message (a *boundary*), so that every point at which something can go wrong can be hit.
"""

import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal

import torch

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.peer.messages import (
    Abandon,
    Effect,
    Epoch,
    Finished,
    Message,
    Renew,
    Send,
    Stage,
    Transfer,
)
from torchtitan_diloco.exchange.peer.protocol import SlotProtocol
from torchtitan_diloco.exchange.traffic import Traffic
from torchtitan_diloco.exchange.transport import (
    Heal,
    Hello,
    Joined,
    LineageSuperseded,
    Merge,
    Outcome,
    Transport,
    Waiting,
    register_transport,
)
from torchtitan_diloco.outer.history.lineage import is_superseded, several_ends
from torchtitan_diloco.outer.history.membership import describe_bootstrap, may_bootstrap
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState, OuterStep, to_hold
from torchtitan_diloco.util.runtime import threading

TICK_S = 1.0
DETECT_S = 2.0  # from a crash to the others' new membership
BULK_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class Boundary:
    """A message about to be sent: sequence number, kind, sender, recipient, slot and, for payloads, transfer stage."""

    number: int
    kind: Literal["message", "bulk"]
    sender: int
    receiver: int
    message: Message | None
    slot: int
    stage: Stage | None = None


@dataclass(frozen=True, slots=True)
class Delivery:
    """What happens at a boundary: deliveries (delays in seconds; none = dropped) and crashes of either side."""

    delays: tuple[float, ...] = (0.01,)
    crash: tuple[int, ...] = ()
    crash_first: bool = False


Script = Callable[[Boundary], Delivery]
Meeting = tuple[tuple[int, str], Stage]
"""Attempt and stage of a payload transfer."""


class MemoryNet:
    """The network, the clock and the membership of one simulated run.

    Only joins may run in several threads. Events run one at a time, in the thread that calls ``step`` or ``run``,
    ordered by their time and then by their creation. So a script always gives the same run.

    Args:
        script: Decides what happens to each message. By default, all arrive.
        patience_s: The bootstrap timeout, with one thread per island. With None the first island bootstraps alone.
    """

    def __init__(self, script: Script | None = None, patience_s: float | None = None) -> None:
        self.now = 0.0
        self.patience_s = patience_s
        self.overdue = False
        self.founders: dict[int, MemoryTransport] = {}
        self.door = threading.Condition()  # serializes joins
        self.script = script or (lambda boundary: Delivery())
        self.nodes: dict[int, MemoryTransport] = {}
        self.boundaries = itertools.count()
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._epochs = itertools.count()
        self._delivered_epoch: dict[Member, int] = {}  # last epoch delivered; never decreases
        self._bulks: dict[Meeting, dict[Member, Transfer]] = {}
        self.on_crash: Callable[[int], None] = lambda island: None

    def at(self, delay: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + delay, next(self._order), action))

    def step(self) -> bool:
        """Process the next event. Return False if there is none."""
        if not self._events:
            return False
        self.now, _, action = heapq.heappop(self._events)
        action()
        return True

    def run(self, seconds: float) -> None:
        """Process all events due within ``seconds``."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.step()
        self.now = max(self.now, end)

    # ---- membership ------------------------------------------------------------------------------------------------

    def renew(self, by: Member | None = None, delay: float = 0.05) -> None:
        """Deliver a new epoch to each present member in turn. ``by`` is the requester."""
        members = self.present()
        number = next(self._epochs)
        epoch = Epoch(f"epoch-{number}", members)
        for i, member in enumerate(members):
            self.at(delay * (1 + i), partial(self._enter, member, epoch, number))

    def present(self) -> tuple[Member, ...]:
        """Return the members of the next epoch."""
        return tuple(node.me for _, node in sorted(self.nodes.items()) if not node.outranked)

    def within_reach(self, me: Member) -> "list[MemoryTransport]":
        """Return the peers from which ``me`` can download state."""
        return [node for node in self.nodes.values() if node.me != me]

    def _node(self, member: Member) -> "MemoryTransport | None":
        """Return the member's transport, or None if it has crashed or a later incarnation has replaced it."""
        node = self.nodes.get(member.island)
        return node if node is not None and node.me == member else None

    def _enter(self, member: Member, epoch: Epoch, number: int) -> None:
        node = self._node(member)
        if node and number > self._delivered_epoch.get(member, -1):
            self._delivered_epoch[member] = number
            node.perform(node.protocol.enter(epoch))

    def crash(self, island: int) -> None:
        node = self.nodes.pop(island, None)
        if node is None:
            return
        for meeting, arrived in list(self._bulks.items()):
            if node.me in arrived:
                self._break(meeting, f"connection to island {island} reset")
        self.on_crash(island)
        self.at(DETECT_S, self.renew)

    # ---- traffic ---------------------------------------------------------------------------------------------------

    def send(self, sender: Member, send: Send) -> None:
        boundary = Boundary(
            next(self.boundaries), "message", sender.island, send.to.island, send.message, send.message.slot
        )
        fate = self.script(boundary)
        if fate.crash_first:
            self._crash(fate)
            return
        for delay in fate.delays:
            self.at(delay, lambda: self._deliver(sender, send.to, send.message))
        self._crash(fate)

    def _crash(self, fate: Delivery) -> None:
        for island in fate.crash:
            self.crash(island)

    def _deliver(self, sender: Member, to: Member, message: Message) -> None:
        if node := self._node(to):
            node.perform(node.protocol.receive(sender, message))

    def bulk(self, me: Member, bulk: Transfer) -> None:
        """Register a member at a transfer stage. Once all have arrived, deliver the parts that the script does not drop."""
        meeting = (bulk.attempt, bulk.stage)
        arrived = self._bulks.setdefault(meeting, {})
        arrived[me] = bulk
        if set(arrived) != set(bulk.members):
            self.at(BULK_TIMEOUT_S, lambda: self._give_up(me, bulk))
            return
        del self._bulks[meeting]
        assert len({each.lane for each in arrived.values()}) == 1, "gloo would wait on different connections"
        for i, receiver in enumerate(bulk.members):
            parts = {member.island: b.sends[i].clone() for member, b in arrived.items()}
            fates = [
                self._fate_of_part(bulk, sender, receiver) for sender in bulk.members if sender != receiver
            ]
            lost = any(fate.crash_first or not fate.delays for fate in fates)
            delay = max((max(fate.delays, default=BULK_TIMEOUT_S) for fate in fates), default=0.0)
            self.at(delay, partial(self._end_bulk, receiver, arrived[receiver], None if lost else parts))
            for fate in fates:
                self._crash(fate)

    def _fate_of_part(self, bulk: Transfer, sender: Member, receiver: Member) -> Delivery:
        number = next(self.boundaries)
        slot = bulk.attempt[0]
        return self.script(Boundary(number, "bulk", sender.island, receiver.island, None, slot, bulk.stage))

    def _end_bulk(self, to: Member, bulk: Transfer, parts: dict[int, torch.Tensor] | None) -> None:
        if node := self._node(to):
            node.end_bulk(bulk, parts, "lost")

    def _give_up(self, me: Member, bulk: Transfer) -> None:
        meeting = (bulk.attempt, bulk.stage)
        if self._bulks.get(meeting, {}).get(me) is bulk:
            self._break(meeting, "timed out")

    def _break(self, meeting: Meeting, reason: str) -> None:
        for member, bulk in self._bulks.pop(meeting, {}).items():
            if node := self._node(member):
                self.at(0.0, partial(node.end_bulk, bulk, None, reason))

    def abandon(self, me: Member, attempt: tuple[int, str]) -> None:
        for (of, _), arrived in self._bulks.items():
            if of == attempt:
                arrived.pop(me, None)


@dataclass(slots=True, eq=False)
class MemoryTransport(Transport):
    """One island's side. ``join`` and ``heal`` happen at once; ``result`` lets virtual time pass.

    It has no thread of its own: the network's events drive its ``protocol``.

    Attributes:
        offered: The virtual time of the latest offer.
        awaited: The wait for a bootstrap, while that lasts.
        outranked: Peers continue from a history that takes precedence, so the island must join again.
    """

    merge: Merge
    net: MemoryNet = field(default_factory=MemoryNet)
    me: Member = field(default_factory=lambda: Member(0, ""))
    state: OuterState | None = None
    step: int = 0
    outcomes: dict[int, Outcome] = field(default_factory=dict)
    offered: float = 0.0
    traffic: Traffic = field(default_factory=Traffic)
    ticking: bool = False
    awaited: Waiting | None = None
    outranked: bool = False
    clock: SlotClock | None = None  # of the run
    protocol: SlotProtocol = field(init=False)

    def join(self, hello: Hello, state: OuterState) -> Joined:
        self.me = hello.member
        self.protocol = SlotProtocol(self.me, self.merge)
        self.outranked = False
        self.state = state
        self.step = hello.step
        self.clock = hello.clock
        with self.net.door:
            if self.net.patience_s is not None and not hello.finished:
                self._await_bootstrap(hello, self.net.patience_s)
            return self._come_in(hello, state)

    def _await_bootstrap(self, hello: Hello, patience_s: float) -> None:
        """Wait until the run exists or this island must bootstrap it. Raises Resumable."""
        net = self.net
        rule = hello.found
        islands = hello.num_islands
        what = describe_bootstrap(rule, islands, patience_s)
        since = net.now
        net.founders[hello.island] = self
        try:
            while not net.nodes:
                here = net.founders
                self.awaited = Waiting(what, since, f"islands present: {', '.join(map(str, sorted(here)))}")
                if may_bootstrap(rule, islands, len(here), net.overdue):
                    if self is max(here.values(), key=lambda n: (*n.rank(), -n.me.island)):
                        return
                elif net.now - since > patience_s:
                    if not may_bootstrap(rule, islands, len(here), overdue=True):
                        why = f"for {what}; {self.awaited.why}"
                        raise Resumable(f"waited {patience_s:g} s (lighthouse.patience_s) {why}")
                    net.overdue = True
                net.run(TICK_S)
                net.door.wait(0.001)
        finally:
            self.awaited = None
            del net.founders[hello.island]

    def rank(self) -> tuple[int, int]:
        """Return the precedence of a lineage; the run follows the highest."""
        assert self.state is not None
        return self.state.standing, self.state.slot

    def _come_in(self, hello: Hello, state: OuterState) -> Joined:
        behind = self._others() and not hello.finished
        joined = self._take(state, whole=True) if behind else Joined(hello.step, present=(hello.island,))
        self.protocol.skip_to(state.slot)
        self.net.nodes[hello.island] = self
        self.net.renew()
        return joined

    def _others(self) -> list["MemoryTransport"]:
        return self.net.within_reach(self.me)

    def came_back(self) -> None:
        """Handle reconnection after a network partition."""
        self._look_around()
        self.perform(self.protocol.lost_touch("was away"))

    def _look_around(self) -> None:
        """Notice if a reachable peer's history takes precedence over this island's."""
        if self.net.nodes.get(self.me.island) is self and not self.outranked:
            others = [node.rank()[::-1] for node in self._others()]
            self.outranked = is_superseded(self.rank()[::-1], others)

    def heal(self, state: OuterState) -> Joined:
        if self.outranked:
            raise LineageSuperseded("the others continued from a history with more tokens")
        return self._take(state, whole=False)

    def _take(self, state: OuterState, *, whole: bool) -> Joined:
        if not self._others():
            raise Resumable("no other island holds the run's state any more")
        source = max(self._others(), key=lambda n: (*n.rank(), -n.me.island))
        assert source.state is not None
        if not whole and source.state.generation > state.generation:
            raise LineageSuperseded("the run was rolled back")
        mine = state.describe()
        tensors = state.tensors()
        description = to_hold(mine, source.state.describe(), whole, self.clock)
        for i, (wanted, held) in enumerate(zip(description["fragments"], mine["fragments"], strict=True)):
            if wanted != held:
                suffix = f".{i}"
                tensors = {name: t for name, t in tensors.items() if not name.endswith(suffix)}
                tensors |= {n: t.clone() for n, t in source.state.tensors().items() if n.endswith(suffix)}
        same = description["fragments"] == mine["fragments"]
        state.restore(description, tensors)
        taken = Heal(source.me.island, sum(t.nbytes for t in tensors.values()), 0.0, state.states[0].version)
        present = {self.me.island, *self.net.nodes}
        # An island that brings a rollback keeps its own step.
        step = self.step if state.generation > source.state.generation else source.step
        return Joined(step, () if same else (taken,), tuple(sorted(present)))

    def publish(self, state: OuterState) -> None:
        self.state = state
        self.perform(self.protocol.skip_to(state.slot))

    def progress(self, step: int) -> None:
        self.step = step

    def offer(self, header: Header, payload: torch.Tensor, outer_step: OuterStep) -> None:
        self.offered = self.net.now
        self.traffic.open(header.slot)
        self.perform(self.protocol.offer(header, payload, outer_step))
        if not self.ticking:
            self.ticking = True
            self.net.at(TICK_S, self._tick)

    def _tick(self) -> None:
        if self.net.nodes.get(self.me.island) is self and self.protocol.offers:
            self._look_around()  # as others learn from the Lighthouse, whether or not they are waited for
            self.perform(self.protocol.tick())
            self.net.at(TICK_S, self._tick)
        else:
            self.ticking = False

    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        self._look_around()
        if self.outranked:
            return Outcome(slot, "behind", reason="the run continues from another history")
        if slot not in self.outcomes and timeout_s > 0:
            self.net.run(timeout_s)
        return self.outcomes.pop(slot, None)

    def withdraw(self) -> None:
        self.perform(self.protocol.withdraw())

    def waiting(self) -> Waiting | None:
        waited = self.protocol.waiting_for() if self.awaited is None else None
        if waited is None:
            return self.awaited
        offer, islands = waited
        why = f"{offer.phase.value} of slot {offer.slot}"
        target = tuple(islands) or "membership"
        return Waiting(target, self.offered, why, offer.slot).more(self.traffic.progress(offer.slot))

    @property
    def confirming(self) -> bool:
        waited = self.protocol.waiting_for()
        return waited is not None and waited[0].confirming

    def stop(self) -> None:
        pass

    def leave(self, reason: str) -> str:
        if self.net.nodes.pop(self.me.island, None) is None:
            return ""
        self.net.renew()
        return self.several_ends() if reason == "done" else ""

    def several_ends(self) -> str:
        """See ``outer.history.lineage.several_ends``."""
        assert self.state is not None
        others = {node.me.island: node.state.describe() for node in self._others() if node.state is not None}
        return several_ends(self.me.island, self.state.describe(), others)

    def end_bulk(self, bulk: Transfer, parts: dict[int, torch.Tensor] | None, reason: str) -> None:
        if parts is None:
            self.perform(self.protocol.bulk_failed(bulk.attempt, reason))
            return
        sent, received = bulk.traffic(self.me)
        self.traffic.add(bulk.attempt[0], sent=sent, received=received)
        self.perform(self.protocol.bulk_done(bulk.attempt, parts))

    def perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            if self.net.nodes.get(self.me.island) is not self:
                return  # crashed in the middle
            if isinstance(effect, Send):
                self.net.send(self.me, effect)
            elif isinstance(effect, Transfer):
                self.traffic.expect(effect.attempt[0], sum(effect.traffic(self.me)))
                self.net.bulk(self.me, effect)
            elif isinstance(effect, Abandon):
                self.net.abandon(self.me, effect.attempt)
            elif isinstance(effect, Renew):
                self.net.renew(self.me)
            elif isinstance(effect, Finished):
                sent, received = self.traffic.close(effect.outcome.slot)
                self.outcomes[effect.outcome.slot] = replace(
                    effect.outcome, bytes_sent=sent, bytes_received=received
                )


@register_transport("memory")
def alone(
    island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig, merge: Merge
) -> Transport:
    """As ``[transport] kind``: a network of one island, which takes the outer step on its own delta."""
    return MemoryTransport(merge)
