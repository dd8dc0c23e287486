"""Exchange slots and decoupled submissions with the hub, in the background."""

from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from functools import partial
from typing import Any, Literal, NamedTuple

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.hub_client.connection import Connection, WithdrawalTimeout
from torchtitan_diloco.exchange.hub_client.session import RETRY_S, Session
from torchtitan_diloco.exchange.traffic import Traffic
from torchtitan_diloco.exchange.transport import Merge, Outcome, Waiting
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.net.hub_protocol import (
    Behind,
    Consumed,
    Pending,
    SlotReply,
    StateOffer,
    Unknown,
    Withdrawn,
)
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.outcome import Cause, SlotResult
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.state import OuterStep
from torchtitan_diloco.util.runtime import start_thread, threading, time
from torchtitan_diloco.util.schema import convert

POLL_S = 2.0  # long-poll duration for an outcome
STALL_S = 60.0  # a stopping island gives up an upload that makes no progress for this long


@dataclass(slots=True)
class Offer:
    """A delta on its way to the hub. Only its own thread sends it; the training thread may set ``withdrawn``."""

    header: Header
    payload: torch.Tensor
    outer_step: OuterStep | None  # None for a decoupled submission
    began: float
    withdrawn: bool = False
    merged: Upload | None = None  # possibly incomplete
    retrying: bool = False  # a request failed, so the hub may not have the header
    uploaded: bool = False  # the hub, or the spool, has the whole payload
    rejoins: int = 0  # Session.rejoins before the latest request about this offer


class Finalized(NamedTuple):
    """A slot's record, and its result's URL if a worker serves it."""

    record: SlotRecord
    place: str


class SlotExchange:
    """Each open slot has a thread that retries until the hub responds. The training loop collects the outcomes.

    It lives on rank 0. ``_changed`` guards the outcomes, the consumed submissions and the fault. ``_offers`` also
    changes without it, so readers iterate over a copy. A submission keeps its payload until ``forget``, because a hub
    that crashes may lose the slot that consumed it.
    """

    def __init__(self, connection: Connection, session: Session, merge: Merge, withdraw_s: float) -> None:
        self._connection = connection
        self._session = session
        self._merge = merge
        self._withdraw_s = withdraw_s
        self._withdrawal = WithdrawalTimeout(withdraw_s)
        self.traffic = Traffic()
        self._offers: dict[int, Offer] = {}
        self._outcomes: dict[int, Outcome] = {}
        self._consumed: dict[int, Offer] = {}  # submissions whose slot the island has yet to apply
        self._fault: BaseException | None = None
        self._changed = threading.Condition()
        self._last_upload = float("-inf")  # time.monotonic() of the latest transferred chunk of a payload

    def start(self, offer: Offer) -> None:
        self._connection.mark_alive()
        self.traffic.open(offer.header.slot)
        self._offers[offer.header.slot] = offer
        start_thread("hub-slot", self._run, offer, on_failure=self._fail)

    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        self._connection.mark_alive()
        with self._changed:
            self._changed.wait_for(
                lambda: slot in self._outcomes or self._fault is not None, timeout=timeout_s
            )
            if self._fault is not None:
                raise self._fault
            return self._outcomes.pop(slot, None) or self._withdrawal.give_up(slot, self._connection.waiting)

    def withdraw(self) -> None:
        self._withdrawal.begin()
        for offer in list(self._offers.values()):
            offer.withdrawn = True

    def submissions(self, uploaded: bool) -> list[int]:
        """Return the open offers that the hub holds completely, or the others."""
        return [number for number, offer in list(self._offers.items()) if offer.uploaded == uploaded]

    def await_uploads(self, since: float, timeout_s: float) -> bool:
        """Return whether a stopping island may leave, because its uploads have finished, failed or stalled."""
        self._connection.mark_alive()
        with self._changed:
            if self._changed.wait_for(
                lambda: self._fault is not None or not self.submissions(uploaded=False), timeout_s
            ):
                return True
        stalled_s = time.monotonic() - max(since, self._last_upload)
        return stalled_s > (self._withdraw_s if self._session.is_cut_off else STALL_S)

    def receipt(self, number: int) -> Outcome | None:
        """Return a submission's outcome, unless the island has rejoined since and the hub has yet to confirm it."""
        with self._changed:
            offer = self._consumed.get(number)
            return self._outcomes[number] if offer and offer.rejoins == self._session.rejoins else None

    def resubmit_lost(self) -> None:
        """Confirm each receipt from before the latest rejoin, or submit its delta again."""
        rejoins = self._session.rejoins
        doubtful = {
            number: offer for number, offer in self._consumed.copy().items() if offer.rejoins != rejoins
        }
        if not doubtful:
            return
        hub = StateOffer.from_json(self._connection.ask("GET", "/state"))
        with self._changed:
            # The training thread may have forgotten some during the request.
            for number in doubtful.keys() & self._consumed.keys():
                if _has_lost(hub, number, self._outcomes[number].slot):
                    self._resubmit(number)
                else:
                    doubtful[number].rejoins = rejoins

    def passed(self, slots: range) -> None:
        """Submit again the deltas whose receipts name one of these slots, which have passed without them."""
        with self._changed:
            for number in [n for n in self._consumed if self._outcomes[n].slot in slots]:
                self._resubmit(number)

    def _resubmit(self, number: int) -> None:
        offer = self._consumed[number]
        self.forget(number)
        self.start(Offer(offer.header, offer.payload, outer_step=None, began=offer.began))

    def forget(self, number: int) -> None:
        with self._changed:
            self._offers.pop(number, None)
            self._outcomes.pop(number, None)
            self._consumed.pop(number, None)

    def repeat(self, call: Callable[[], None]) -> None:
        """Start a thread that repeats ``call`` until the island leaves or a fault ends it."""

        def run() -> None:
            while True:
                self._session.retry(call, None)

        start_thread("hub-follow", run, on_failure=self._fail)

    def check(self) -> None:
        self._connection.mark_alive()
        if self._fault is not None:
            raise self._fault

    def _run(self, offer: Offer) -> None:
        def attempt() -> Outcome:
            try:
                return self._exchange(offer)
            except (Unreachable, RequestError):
                offer.retrying = True
                offer.uploaded = False
                raise

        outcome = self._session.retry(attempt, None)
        self._connection.waiting = None
        self._finish(offer, outcome)

    def _fail(self, error: BaseException) -> None:
        """Make ``result`` and ``check`` raise a thread's error. Many are expected, such as a refusal or a rollback."""
        if self._connection.closed.is_set():
            return
        with self._changed:
            self._fault = UserError(str(error)) if isinstance(error, RequestError) else error
            self._changed.notify_all()

    def _exchange(self, offer: Offer) -> Outcome:
        """Send the header and missing payload ranges until the hub finalizes the slot. Idempotent."""
        slot = offer.header.slot
        reply: SlotReply | Finalized = Unknown()
        since = time.time()
        while True:
            if not isinstance(reply, Unknown | Pending):
                return self._outcome(offer, reply)
            self._connection.raise_if_closed()  # a spool would keep answering that the slot is pending
            # Read before the request, so that a rejoin during it puts the reply in doubt.
            offer.rejoins = self._session.rejoins
            if offer.withdrawn:
                reply = self._ask("POST", f"/slots/{slot}/withdraw")
                if isinstance(reply, Unknown):
                    reply = Withdrawn()
                # Ask only once. If the merge has begun, the delta counts, and its outcome is awaited as usual.
                offer.withdrawn = False
            elif isinstance(reply, Unknown):
                if self._is_forgotten(offer):
                    return Outcome(slot, "withdrawn")
                if self._would_overtake(offer):
                    self._connection.pause(RETRY_S)
                    continue
                reply = self._ask("POST", f"/slots/{slot}/header", offer.header.to_json())
                offer.retrying = False
            else:
                target = tuple(reply.islands) or "the hub"
                why = f"{reply.phase} of slot {slot}, through the hub at {self._connection.url}"
                late = tuple(reply.islands) if reply.phase == "headers" else ()
                self._connection.waiting = Waiting(target, since, why, slot, late=late)
                with self._changed:
                    offer.uploaded = not reply.missing
                    self._changed.notify_all()
                if reply.missing:
                    self._upload(offer, reply)
                # A stopping island is waiting for the hub to confirm its submission.
                wait_s = 0.0 if offer.outer_step is None and not offer.uploaded else POLL_S
                reply = self._ask("GET", f"/slots/{slot}/outcome", wait_s=wait_s, wait=int(wait_s))

    def _upload(self, offer: Offer, request: Pending) -> None:
        slot = offer.header.slot
        self.traffic.expect(slot, sum(stop - start for start, stop in request.missing))
        path = request.at or f"/slots/{slot}/payload"
        sent = partial(self._moved, slot, "sent")
        try:
            self._connection.put(path, offer.payload, request.missing, sent, of=offer.payload.nbytes)
        except RequestError as error:
            if error.kind != "gone":  # "gone": the upload is complete or the slot is finalized
                raise

    def _ask(self, *request: Any, **options: Any) -> SlotReply | Finalized:
        data = self._connection.ask(*request, **options)
        if data["status"] in ("committed", "failed"):
            place = data.pop("at", "")
            return Finalized(SlotRecord.from_json(data), place)
        reply: SlotReply = convert(data, SlotReply, str_keys=True)
        return reply

    def _would_overtake(self, offer: Offer) -> bool:
        """Whether an earlier slot is backing off. A restarted hub would skip it if this one committed first."""
        ordered = offer.outer_step is not None  # decoupled submissions are independent
        return ordered and any(
            o.retrying and o.header.slot < offer.header.slot for o in list(self._offers.values())
        )

    def _is_forgotten(self, offer: Offer) -> bool:
        return offer.outer_step is None and offer.header.slot not in self._offers

    def _outcome(self, offer: Offer, reply: Withdrawn | Behind | Consumed | Finalized) -> Outcome:
        """Turn the hub's last reply into an outcome. For a commit, download the result and take the outer step."""
        slot = offer.header.slot
        if isinstance(reply, Withdrawn):
            return Outcome(slot, "withdrawn", reason="asked to stop")
        if isinstance(reply, Behind):
            return Outcome(slot, "behind", reason=reply.reason)
        if isinstance(reply, Consumed):
            cause = Cause.of_outliers(reply.outliers)
            return Outcome(
                reply.slot, "committed", reply.participants, discount=reply.discount, **cause._asdict()
            )
        assert offer.outer_step is not None
        record, place = reply
        if record.status == "failed":
            cause = Cause(record.reason, record.failure, record.outliers)
            return Outcome(slot, "failed", present=record.present, **cause._asdict())
        # The buffer stays with the offer, so that a retry resumes the download.
        if offer.merged is None:
            into = self._session.published.storage.new_payload(offer.header.fragment, slot, record.nbytes)
            offer.merged = Upload(record.nbytes, into)
        self.traffic.expect(slot, offer.merged.nbytes - offer.merged.arrived_bytes)
        try:
            self._connection.get(
                place or f"/slots/{slot}/result", offer.merged, partial(self._moved, slot, "received")
            )
        except RequestError as error:
            if error.kind != "gone":
                raise
            return Outcome(slot, "behind", reason=str(error))
        merged = self._merge.decode(offer.header.fragment, offer.merged.data)
        merged = merged.weighted(record.weights, record.discounts, is_carried=record.is_carried)
        advance = offer.outer_step(merged)
        if f"{advance.digest} {advance.merged}" != record.digest:
            return Outcome(slot, "behind", reason="this island's result differs from the hub's")
        common = {f.name: getattr(record, f.name) for f in fields(SlotResult)}
        return Outcome(**common, advance=advance)

    def _finish(self, offer: Offer, outcome: Outcome) -> None:
        sent, received = self.traffic.close(offer.header.slot)
        outcome = replace(
            outcome,
            exchange_s=time.monotonic() - offer.began,
            bytes_sent=sent,
            bytes_received=received,
        )
        with self._changed:
            if not self._is_forgotten(offer):
                self._outcomes[offer.header.slot] = outcome
                if offer.outer_step is None:
                    self._consumed[offer.header.slot] = offer
            self._offers.pop(offer.header.slot, None)
            self._changed.notify_all()

    def _moved(self, slot: int, which: Literal["sent", "received"], size: int) -> None:
        self._last_upload = time.monotonic()
        self.traffic.add(slot, **{which: size})


def _has_lost(hub: StateOffer, number: int, slot: int) -> bool:
    """Whether the hub's history lacks the ``slot`` that consumed a submission. In doubt, a resend could merge it twice."""
    return hub.receipts.since <= slot and hub.receipts.find(number) is None
