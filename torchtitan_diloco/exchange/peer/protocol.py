"""One island's slot protocol as a state machine without I/O: header, payload, confirmation and recovery.

A transport feeds it events (offers, messages, epochs, transfer results, ticks) and executes the returned effects. The same
code runs over real sockets and in the in-memory harness.

An *attempt* is (slot, epoch). It commits when every participant has confirmed a digest; the lowest island's counts. After
confirming, an island cannot abort on its own, because peers may have seen all confirmations. If a participant is lost, the
lowest survivor queries the others and decides: committed if all of them have confirmed, and otherwise aborted. The lost
island can have committed only in the first case, so its history never conflicts with theirs. Before confirming, an island
may leave freely, though its delta may still be merged. An aborted attempt is retried under the next epoch. A slot fails
after ``MAX_TRIES`` failed transfers among the same members; membership changes alone never fail it.
"""

from collections.abc import Mapping
from dataclasses import replace

import torch

from torchtitan_diloco.exchange.peer.messages import (
    Abandon,
    Announce,
    Answer,
    Ask,
    Confirm,
    Effect,
    Epoch,
    Finished,
    Message,
    Offer,
    Phase,
    Renew,
    Send,
    first_transfer,
    lane_of,
    second_transfer,
)
from torchtitan_diloco.exchange.transport import Merge, Outcome
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.outcome import IDLE, NO_FINITE_DELTA, NOT_FINITE, Cause
from torchtitan_diloco.outer.quorum import Header, Member, select_participants, settled
from torchtitan_diloco.outer.state import OuterStep

MAX_TRIES = 3
REMEMBERED = 64  # slot outcomes kept for late queries


class SlotProtocol:
    """One island's side of the exchange, with any number of slots open at once. Not thread-safe: one thread feeds it.

    Over gloo, that is the exchange thread on rank 0. The island never confirms an attempt that is ``void``, and
    ``floor`` never passes a slot that it may still offer.
    """

    def __init__(self, me: Member, merge: Merge) -> None:
        self.me = me
        self.merge = merge
        self.epoch: Epoch | None = None
        self.replaced = ""  # the epoch for which a replacement was requested
        self.serial = 0
        self.offers: dict[int, Offer] = {}
        self.floor = 0  # earlier slots are finalized or predate this island's join
        self.committed: dict[int, tuple[str, str]] = {}  # slot -> (epoch, digest)
        self.failed: set[int] = set()
        self.transferred: set[int] = set()  # slots in which this island has begun to send its payload
        self.behind: set[int] = set()  # slots to be offered again, unless healing takes this island past them
        # Attempts that this island has left, or promised not to confirm.
        self.void: set[tuple[int, str]] = set()
        self.headers: dict[tuple[int, str], dict[Member, Announce]] = {}  # by attempt, even before its offer

    # ---- events ----------------------------------------------------------------------------------------------------

    def offer(
        self,
        header: Header,
        payload: torch.Tensor,
        outer_step: OuterStep,
        original: torch.Tensor | None = None,
    ) -> list[Effect]:
        """Begin a slot's exchange with ``payload``, this island's encoded delta as a 1-D tensor.

        A slot whose outcome was "behind" may be offered again. For ``original``, see ``Offer``.
        """
        assert header.slot not in self.offers
        offer = Offer(header, payload, outer_step, original)
        self.offers[header.slot] = offer
        self.behind.discard(header.slot)
        self.floor = self._oldest(header.slot)
        offer.open_before = header.slot - self.floor
        return self._announce(offer)

    def enter(self, epoch: Epoch) -> list[Effect]:
        """Handle a membership change."""
        if self.epoch is not None and epoch.id == self.epoch.id:
            return []
        has_other_members = self.epoch is None or epoch.members != self.epoch.members
        self.epoch = epoch
        effects: list[Effect] = []
        for offer in list(self.offers.values()):
            if has_other_members:
                offer.broken.clear()  # departed members may have caused the failures
            if offer.phase in (Phase.HEADERS, Phase.BULK):
                effects += self._restart(offer)
            elif offer.phase is Phase.RESOLVE or not all(m in epoch.members for m in offer.others(self.me)):
                effects += self._resolve(offer)
            # Else a newcomer: the members of a confirmed attempt still finalize it among themselves.
        return effects

    def receive(self, sender: Member, message: Message) -> list[Effect]:
        """Handle a peer's message, which may be late, early, duplicated or obsolete."""
        if isinstance(message, Announce):
            return self._on_announce(sender, message)
        if isinstance(message, Confirm):
            return self._on_confirm(sender, message)
        if isinstance(message, Ask):
            return self._on_ask(sender, message)
        return self._on_answer(sender, message)

    def bulk_done(self, attempt: tuple[int, str], payloads: dict[int, torch.Tensor]) -> list[Effect]:
        """Merge the payloads that have arrived, take the outer step, and confirm its digest to the other islands.

        With more than four islands, each merges only its own slices first, and a second transfer gathers those.

        Args:
            payloads: Parts by island, including this island's own. All the others are consumed.
        """
        offer = self._open(attempt)
        if offer is None or offer.phase is not Phase.BULK:
            return []
        fragment = offer.header.fragment
        if offer.division is None:
            if offer.original is not None:
                payloads = payloads | {self.me.island: offer.original}
            # For the weighted mean, this calls ``Merger.__call__``.
            merged, weights = self.merge(fragment, self._contributions(offer, payloads))
        elif offer.stage == "slices":
            mine = offer.division.of(self.me.island)
            part, weights = self.merge.own(fragment, offer.slot, mine, self._contributions(offer, payloads))
            offer.weights = tuple(weights)  # from the headers, so members without slices know them too
            return [second_transfer(offer, part)]
        else:
            merged = self.merge.decode(fragment, offer.division.join(payloads))
            weights = [*offer.weights]
        assert offer.participants is not None
        is_carried = settled(offer.participants, self._headers_of(offer))["is_carried"]
        # ``state.step_into`` computes the mean and the step together.
        advance = offer.outer_step(merged.weighted(weights, is_carried=is_carried))
        if not advance.finite:  # the same bytes everywhere, so everybody sees it
            return self._fail(offer, NOT_FINITE)
        offer.advance = advance
        offer.weights = tuple(weights)
        # Two merged deltas can round to the same anchor but give different momenta, so both are confirmed.
        offer.digest = f"{advance.digest} {advance.merged}"
        offer.phase = Phase.CONFIRM
        offer.confirms[self.me.island] = offer.digest
        slot, epoch = attempt
        told = self._tell(offer, Confirm(epoch, slot, offer.digest))
        return [*told, *self._finalize(offer)]

    def bulk_failed(self, attempt: tuple[int, str], reason: str) -> list[Effect]:
        """The payloads could not be exchanged; this island has not confirmed, so it may abort."""
        offer = self._open(attempt)
        if offer is None or offer.phase is not Phase.BULK:
            return []
        slot, epoch = attempt
        told = self._tell(offer, Confirm(epoch, slot, digest=None, reason=reason))
        return [*told, *self._abort(offer, reason)]

    def lost_touch(self, reason: str) -> list[Effect]:
        """This island was frozen or cut off for so long that the others may have continued without it.

        Its open transfers may never end. So it leaves the attempts that it has not confirmed, and asks
        its peers how the others have ended.
        """
        effects: list[Effect] = []
        for offer in list(self.offers.values()):
            if offer.confirming:
                effects += self._resolve(offer)
            elif offer.epoch is not None:
                left = Confirm(offer.epoch.id, offer.slot, None, reason)
                effects += [*self._tell(offer, left), *self._abort(offer, reason)]
        return effects

    def withdraw(self) -> list[Effect]:
        """Abort open slots before leaving. Confirmed slots must still be finalized."""
        effects: list[Effect] = []
        for offer in list(self.offers.values()):
            if offer.confirming:
                continue
            effects += self._leave(offer, "island withdrew")
            effects += self._finish(Outcome(offer.slot, "withdrawn", reason="asked to stop"))
        return effects

    def skip_to(self, slot: int) -> list[Effect]:
        """Skip all slots below ``slot``, which this island's state already includes."""
        effects: list[Effect] = []
        for offer in [o for o in self.offers.values() if o.slot < slot and o.phase is Phase.HEADERS]:
            effects += self._finish(
                Outcome(offer.slot, "behind", reason="this island's state already includes the slot")
            )
        self.behind = {s for s in self.behind if s >= slot}
        self.floor = max(self.floor, self._oldest(slot))
        return effects

    def tick(self) -> list[Effect]:
        """Retransmit messages that may have been lost. All messages are idempotent."""
        effects: list[Effect] = []
        if any(offer.epoch is None and offer.waits for offer in self.offers.values()):
            self.replaced = ""  # the expected epoch has not arrived: request one
        for offer in list(self.offers.values()):
            if offer.epoch is None:
                offer.waits += 1
                # The first tick may come right after the abort, before a requested epoch can have arrived.
                if offer.waits > 1:
                    effects += self._announce(offer)
            elif offer.phase in (Phase.HEADERS, Phase.BULK):
                effects += self._tell(offer, self._announcement(offer))
            elif offer.phase is Phase.CONFIRM:
                effects += self._tell(offer, Confirm(offer.epoch.id, offer.slot, offer.digest))
            else:
                effects += self._resolve(offer)
        return effects

    def waiting_for(self) -> tuple[Offer, list[int]] | None:
        """The oldest open slot, and the islands whose next message it needs."""
        offer = next(iter(self.offers.values()), None)
        if offer is None:
            return None
        if offer.epoch is None:
            return offer, []
        others = [m.island for m in offer.others(self.me)]
        if offer.phase is Phase.HEADERS:
            heard = {m.island for m in self.headers.get((offer.slot, offer.epoch.id), {})}
            return offer, [i for i in others if i not in heard]
        if offer.phase is Phase.CONFIRM:
            return offer, [i for i in others if i not in offer.confirms]
        return offer, others

    def first_with(self, member: Member) -> int:
        """Return the first slot that ``member`` may join. Earlier ones are finalized or confirmed without it."""
        without = [
            offer.slot + 1
            for offer in self.offers.values()
            if offer.confirming and member not in offer.others(self.me)
        ]
        return max([self.floor, *without])

    # ---- messages --------------------------------------------------------------------------------------------------

    def _on_announce(self, sender: Member, message: Announce) -> list[Effect]:
        slot = message.slot
        key = (message.slot, message.epoch)
        passed = self._passed_by(sender, message)
        if self._is_settled(slot):
            return [*passed, Send(sender, self._answer(slot, message.epoch))]
        if slot < self.floor:  # finalized here, and forgotten
            return [*passed, Send(sender, Answer(message.epoch, slot, "void"))]
        if key in self.void:
            return passed
        # A faster peer announces before this island has offered the slot or entered the epoch, so its header is kept.
        self.headers.setdefault(key, {})[sender] = message
        offer = self.offers.get(slot)
        if offer is None or offer.epoch is None:
            return passed
        if message.epoch != offer.epoch.id and offer.phase in (Phase.BULK, Phase.CONFIRM):
            # A member that announces under a later epoch has left this attempt, which aborts unless it has confirmed.
            joined = self.headers.get((slot, offer.epoch.id), {}).get(sender)
            has_moved_on = joined is not None and message.serial > joined.serial
            if has_moved_on and sender.island not in offer.confirms:
                return [*passed, *self._restart(offer, asks=False)]  # the later epoch comes here as well
        return [*passed, *self._count_headers(offer)]

    def _passed_by(self, sender: Member, message: Announce) -> list[Effect]:
        """Open slots below the sender's floor: it will never attempt them, and may not remember how they ended."""
        effects: list[Effect] = []
        for offer in list(self.offers.values()):
            if offer.slot >= message.floor or offer.phase is not Phase.HEADERS:
                continue
            if offer.epoch is None or offer.epoch.id != message.epoch:
                continue
            effects.append(Send(sender, Ask(offer.epoch.id, offer.slot)))
        return effects

    def _on_confirm(self, sender: Member, message: Confirm) -> list[Effect]:
        slot = message.slot
        attempt = (message.slot, message.epoch)
        offer = self._open(attempt)
        if message.digest is None and slot in self.offers:
            self._broke(attempt)  # also where the epoch that followed from it came first
        if offer is None:
            is_over = self._is_settled(slot) or attempt in self.void
            return [Send(sender, self._answer(slot, message.epoch))] if is_over and message.digest else []
        if message.digest is None:
            return self._abort(offer, message.reason)
        offer.confirms[sender.island] = message.digest
        # In BULK, this island has no digest to compare yet. In RESOLVE, only the answers decide.
        return self._finalize(offer) if offer.phase is Phase.CONFIRM else []

    def _on_ask(self, sender: Member, message: Ask) -> list[Effect]:
        attempt = (message.slot, message.epoch)
        offer = self._open(attempt)
        if offer is not None and offer.confirming:
            # The asker has lost a member, so both islands settle the attempt by their answers from now on.
            effects = self._resolve(offer) if offer.phase is Phase.CONFIRM else []
            return [Send(sender, self._answer(*attempt)), *effects]
        effects = []
        if offer is not None:  # not confirmed yet: promise never to
            effects = self._abort(offer, f"island {sender.island} lost a member")
        elif not self._is_settled(message.slot):
            # The asker aborts on this answer, so this island must not enter the attempt later.
            self.void.add(attempt)
        return [Send(sender, self._answer(*attempt)), *effects]

    def _on_answer(self, sender: Member, message: Answer) -> list[Effect]:
        offer = self.offers.get(message.slot)
        if offer is None or self.epoch is None or sender not in self.epoch.members:
            return []  # ignore answers from departed members
        if message.status == "behind":
            reason = f"island {sender.island} committed the slot without this island"
            left = self._leave(offer, "island is behind") if offer.phase is Phase.BULK else []
            return [*left, *self._finish(Outcome(offer.slot, "behind", reason=reason))]
        if message.status == "failed":
            if offer.phase is Phase.HEADERS:
                # This answer can overtake the last header of an empty slot.
                heard = self.headers.get((offer.slot, message.epoch), {}).values()
                headers = [offer.header, *(each.header for each in heard)]
                empty = any(each.postpones for each in headers) or not any(each.steps for each in headers)
                return self._fail(offer, IDLE if empty else Cause(f"given up by island {sender.island}"))
            return self._abort(offer, f"given up by island {sender.island}")
        if offer.epoch is None or message.epoch != offer.epoch.id:
            return []
        if offer.phase is Phase.HEADERS and message.status in ("void", "committed"):
            # Only members past the slot get this query; it was committed by a participant set without this island.
            how = (
                "past the slot and has no record of it"
                if message.status == "void"
                else "past the slot, which was committed without this island"
            )
            return self._finish(Outcome(offer.slot, "behind", reason=f"island {sender.island} is {how}"))
        if not offer.confirming:
            return []
        if message.status == "committed":
            return self._commit(offer, message.digest)
        if message.status == "void":
            return self._abort(offer, f"island {sender.island} did not confirm")
        offer.answers.add(sender.island)
        return self._resolve(offer) if offer.phase is Phase.RESOLVE and self._coordinates(offer) else []

    def _answer(self, slot: int, epoch: str) -> Answer:
        if slot in self.committed:
            by, value = self.committed[slot]
            # If another attempt has committed the slot, the asker's result may come from other deltas, so it must heal.
            return Answer(epoch, slot, "committed", value) if by == epoch else Answer(epoch, slot, "behind")
        if slot in self.failed:
            return Answer(epoch, slot, "failed")
        return Answer(epoch, slot, "undecided" if self._open((slot, epoch)) else "void")

    def _is_settled(self, slot: int) -> bool:
        return slot in self.committed or slot in self.failed

    def _oldest(self, slot: int) -> int:
        """The first slot, at most ``slot``, that is not over for this island."""
        return min([*self.offers, *self.behind, slot])

    # ---- steps -----------------------------------------------------------------------------------------------------

    def _open(self, attempt: tuple[int, str]) -> Offer | None:
        """The open offer whose present attempt this is."""
        offer = self.offers.get(attempt[0])
        return offer if offer is not None and offer.attempt == attempt else None

    def _tell(self, offer: Offer, message: Message) -> list[Effect]:
        return [Send(member, message) for member in offer.others(self.me)]

    def _announcement(self, offer: Offer) -> Announce:
        assert offer.epoch is not None
        return Announce(offer.epoch.id, offer.slot, offer.serial, self.floor, offer.header, offer.open_before)

    def _announce(self, offer: Offer, *, asks: bool = True) -> list[Effect]:
        """Begin an attempt under the current epoch. If the slot has used that epoch, wait for the next.

        Args:
            asks: Whether this island requests the next epoch; see ``_renew``.
        """
        offer.epoch = None
        offer.participants = None
        offer.division = None
        offer.phase = Phase.HEADERS
        offer.confirms = {}
        offer.answers = set()
        epoch = self.epoch
        if epoch is None or self.me not in epoch.members:
            return []
        # Messages name only the slot and the epoch, so a second attempt under both could take in those of the first.
        if (offer.slot, epoch.id) in self.void:
            return self._renew() if asks else []
        offer.epoch = epoch
        offer.waits = 0
        self.serial += 1
        offer.serial = self.serial
        announcement = self._announcement(offer)
        self.headers.setdefault((offer.slot, epoch.id), {})[self.me] = announcement
        return [*self._tell(offer, announcement), *self._count_headers(offer)]

    def _count_headers(self, offer: Offer) -> list[Effect]:
        """Once all headers are here, start the transfer or end the slot. All members decide alike from the same headers."""
        if offer.epoch is None or offer.phase is not Phase.HEADERS:
            return []
        heard = self.headers[offer.slot, offer.epoch.id]
        if any(member not in heard for member in offer.epoch.members):
            return []
        participants = select_participants({m.island: heard[m].header for m in offer.epoch.members})
        if self.me.island in participants.behind:
            return self._finish(Outcome(offer.slot, "behind", reason="others hold a longer history"))
        if not participants.contributors:
            if participants.outliers:
                return self._fail(offer, Cause.of_outliers(participants.outliers))
            finite = any(heard[m].header.finite for m in offer.epoch.members)
            is_idle = finite and not participants.skipped
            return self._fail(offer, IDLE if is_idle else NO_FINITE_DELTA)
        offer.participants = participants
        offer.lane = lane_of(offer.header.fragment, max(heard[m].open_before for m in offer.epoch.members))
        offer.phase = Phase.BULK
        self.transferred.add(offer.slot)
        return [first_transfer(offer, self.me.island, self.merge)]

    def _headers_of(self, offer: Offer) -> dict[int, Header]:
        """Return the headers of the current attempt, by island."""
        assert offer.attempt is not None
        return {member.island: each.header for member, each in self.headers[offer.attempt].items()}

    def _contributions(self, offer: Offer, payloads: Mapping[int, torch.Tensor]) -> list[Contribution]:
        assert offer.participants is not None
        headers = self._headers_of(offer)
        # The merge may overwrite a spare payload. This island needs its own again if the attempt is aborted.
        return [
            Contribution(i, headers[i].steps, headers[i].tokens, payloads[i], spare=i != self.me.island)
            for i in offer.participants.contributors
        ]

    def _finalize(self, offer: Offer) -> list[Effect]:
        """Commit when every participant has confirmed. The lowest island's digest is the reference."""
        assert offer.participants is not None
        if any(island not in offer.confirms for island in offer.participants.members):
            return []
        return self._commit(offer, offer.confirms[offer.participants.members[0]])

    def _commit(self, offer: Offer, value: str) -> list[Effect]:
        assert offer.participants is not None and offer.epoch is not None
        # The slot is committed even if this island's result differs, and peers that ask must learn the common digest.
        self.committed[offer.slot] = (offer.epoch.id, value)
        if value != offer.digest:
            reason = "this island's result differs from the committed one"
            return self._finish(Outcome(offer.slot, "behind", reason=reason))
        known = settled(offer.participants, self._headers_of(offer))
        return self._finish(
            Outcome(offer.slot, "committed", advance=offer.advance, weights=offer.weights, **known)
        )

    def _fail(self, offer: Offer, cause: Cause) -> list[Effect]:
        self.failed.add(offer.slot)
        return self._finish(Outcome(offer.slot, "failed", **cause._asdict()))

    def _finish(self, outcome: Outcome) -> list[Effect]:
        del self.offers[outcome.slot]
        # If the floor passed a withdrawn slot, peers would take it for committed, and wait for this island's state.
        if outcome.status in ("behind", "withdrawn"):
            self.behind.add(outcome.slot)
        is_settled = outcome.status in ("committed", "failed")
        next_slot = max(self.floor, outcome.slot + 1) if is_settled else outcome.slot
        self.floor = self._oldest(next_slot)
        oldest = self.floor - REMEMBERED
        self.committed = {s: v for s, v in self.committed.items() if s > oldest}
        self.failed = {s for s in self.failed if s > oldest}
        self.transferred = {s for s in self.transferred if s > oldest}
        self.void = {a for a in self.void if a[0] > oldest}
        self.headers = {a: h for a, h in self.headers.items() if a[0] >= self.floor and a[0] != outcome.slot}
        present = self.epoch.islands() if self.epoch is not None else (self.me.island,)
        return [Finished(replace(outcome, present=present))]

    def _abort(self, offer: Offer, reason: str) -> list[Effect]:
        """Abort the current attempt, then retry under another epoch or fail the slot."""
        if offer.phase is not Phase.HEADERS and offer.attempt is not None:
            self._broke(offer.attempt)
        gone = self._end(offer)
        lowest = self._coordinates(offer)
        if len(offer.broken) >= MAX_TRIES:
            return [*gone, *self._fail(offer, Cause(f"{reason} ({len(offer.broken)} tries)"))]
        return [*gone, *self._announce(offer, asks=lowest)]

    def _broke(self, attempt: tuple[int, str]) -> None:
        """Count a failed transfer against the retry limit, unless a departed member may have caused it."""
        if self.epoch is not None and all(m in self.epoch.members for m in self.headers.get(attempt, ())):
            self.offers[attempt[0]].broken.add(attempt[1])

    def _leave(self, offer: Offer, why: str) -> list[Effect]:
        """Leave the current attempt unconfirmed and notify peers, so that they do not wait."""
        if not (gone := self._end(offer)):
            return []
        assert offer.epoch is not None
        told = self._tell(offer, Confirm(offer.epoch.id, offer.slot, None, why))
        return [*gone, *told, *(self._renew() if self._coordinates(offer) else [])]

    def _restart(self, offer: Offer, *, asks: bool = True) -> list[Effect]:
        """Leave an attempt that cannot commit any more, for the next epoch."""
        return [*self._end(offer), *self._announce(offer, asks=asks)]

    def _end(self, offer: Offer) -> list[Effect]:
        """Ensure that the current attempt, if any, is never confirmed."""
        if offer.attempt is None:
            return []
        self.void.add(offer.attempt)
        return [Abandon(offer.attempt)] if offer.phase is Phase.BULK else []

    def _renew(self) -> list[Effect]:
        """Request a new epoch, once and from one member only: a second renewal would abort attempts under the first."""
        assert self.epoch is not None
        if self.replaced == self.epoch.id:
            return []
        self.replaced = self.epoch.id
        return [Renew()]

    # ---- unknown outcome -------------------------------------------------------------------------------------------

    def _survivors(self, offer: Offer) -> list[Member]:
        assert self.epoch is not None
        return [m for m in offer.others(self.me) if m in self.epoch.members]

    def _coordinates(self, offer: Offer) -> bool:
        """Whether this island is the attempt's lowest survivor, which decides for all."""
        return all(self.me < member for member in self._survivors(offer))

    def _resolve(self, offer: Offer) -> list[Effect]:
        """Confirmed, but a member is lost: find out, or as lowest survivor decide, whether the attempt was committed."""
        assert offer.epoch is not None
        offer.phase = Phase.RESOLVE
        ask = Ask(offer.epoch.id, offer.slot)
        survivors = self._survivors(offer)
        if not self._coordinates(offer):
            return [Send(survivors[0], ask)]
        missing = [m for m in survivors if m.island not in offer.answers]
        if missing:
            return [Send(member, ask) for member in missing]
        # All survivors have confirmed, so the lost member may have committed. An abort would then fork the run.
        return self._commit(offer, offer.confirms[min(offer.confirms)])
