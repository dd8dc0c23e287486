"""Transport for islands that cannot reach one another. Each connects to the hub, which commits, merges and stores."""

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from typing import Any, Literal, TypeVar

import msgspec
import torch

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.deadline import Deadline
from torchtitan_diloco.exchange.drain_delay import DrainDelay
from torchtitan_diloco.exchange.heal import StateDownloader
from torchtitan_diloco.exchange.hub_client.catch_up import LogReader, Replayed
from torchtitan_diloco.exchange.hub_client.follower import Follower
from torchtitan_diloco.exchange.hub_client.http import HubLink, Link
from torchtitan_diloco.exchange.hub_client.retry import RetryPolicy
from torchtitan_diloco.exchange.hub_client.shutdown import WithdrawalTimeout, notify_leave
from torchtitan_diloco.exchange.traffic import Traffic
from torchtitan_diloco.exchange.transport import (
    Heal,
    Hello,
    Joined,
    Merge,
    Outcome,
    Transport,
    Waiting,
    register_transport,
)
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import RunSpec, SlotRecord
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.state_key import state_key
from torchtitan_diloco.net.tracebacks import drop_tracebacks
from torchtitan_diloco.outer.bootstrap import may_bootstrap
from torchtitan_diloco.outer.outcome import SlotResult
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.receipts import Receipts
from torchtitan_diloco.outer.state import OuterState, OuterStep


@dataclass(slots=True)
class Offer:
    header: Header
    payload: torch.Tensor
    outer_step: OuterStep | None  # None for a decoupled submission
    began: float
    withdrawn: bool = False
    merged: Upload | None = None  # possibly incomplete
    retrying: bool = False  # a request failed, so the hub may not have the header
    uploaded: bool = False  # the hub, or the spool, has the whole payload


HUB_SOURCE = -1
"""Source id of the hub in heal events."""


@dataclass(frozen=True, slots=True)
class DownloadedState:
    """Result of a state download. ``settled``: it includes all slots in which this island does not participate."""

    joined: Joined
    settled: bool
    key: str = ""  # ``state_key`` of the hub's state


logger = logging.getLogger(__name__)

T = TypeVar("T")

POLL_S = 2.0  # long-poll duration for an outcome
RETRY_S = 0.1
ASK_AGAIN_S = 0.5  # while the hub has nothing new
SLOWEST_RETRY_S = 1.0  # once the hub is back, the others wait for this island's header
SILENCE_S = 2.0  # beyond two heartbeats; on a full link that loses packets an answer has taken up to 0.7 s
STREAMS = 8  # default number of payload connections
STALL_S = 60.0  # a stopping island gives up an upload that makes no progress for this long
PASSES = 3  # catch-up passes for slots committed during a joiner's download


@register_transport("hub")
class HubTransport(Transport):
    """A gateway's hub client. Each open slot has a thread that retries until the hub responds."""

    passes = PASSES
    withdraw_s = 5.0  # see WithdrawalTimeout
    offline_timeout_s = 7200.0  # default of island.offline_timeout_s

    def __init__(
        self, island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig, merge: Merge
    ) -> None:
        self._config, self._amend = transport, island.amend
        self._require_address()
        if island.offline_timeout_s is not None:
            self.offline_timeout_s = island.offline_timeout_s
        self._patience_s = lighthouse.patience_s
        self._beat_s = lighthouse.heartbeat_interval_s
        self._merge = merge
        self._traffic = Traffic()
        self._offers: dict[int, Offer] = {}
        self._outcomes: dict[int, Outcome] = {}
        self._fault: BaseException | None = None
        self._news = threading.Condition()
        self._joining = threading.RLock()
        self._stop = threading.Event()
        self._left = threading.Event()
        self._waiting: Waiting | None = None
        self._alive = self._heard = time.monotonic()
        self._settling = False  # the hub is back, and waits for islands that may have died meanwhile
        self._last_progress = float("-inf")  # time.monotonic() of the latest transferred chunk of a state
        self._last_upload = float("-inf")  # and of a payload
        self._step = 0
        self._link: Link | None = None
        self._joined = self._entered = self._following = (
            False  # admitted; ``join`` returned; ``follow`` called
        )
        self._drain_delay = DrainDelay()
        self._overdue = False  # timed out, and the bootstrap rule allows fewer islands
        self._state = StateDownloader()
        self._offered: dict[str, Any] | None = None  # the snapshot of an interrupted download
        self.log = LogReader(merge, self._get)
        self.replayed: list[Replayed] = []
        """The slots that ``join`` took from the result log."""
        self._replayed_bytes = 0  # not reported yet
        self._step_s = 0.0
        self._beat_now = threading.Event()
        self._withdrawal = WithdrawalTimeout(self.withdraw_s)
        self._retry_policy = RetryPolicy(island.id, transport.token_file, self._patience_s)

    def _require_address(self) -> None:
        if not self._config.urls:
            raise UserError(
                "transport.urls is empty: start a hub with `torchtitan-diloco syncer FILE.toml` and give its address "
                '(["http://HOST:PORT"])'
            )

    def _connect(self, hello: Hello) -> Link:
        pace = TokenBucket(self._config.max_rate * 1e6 / 8)
        return HubLink(self._config, hello.run_id, self._member, self._config.streams or STREAMS, pace)

    # ---- joining and leaving ---------------------------------------------------------------------------------------

    def join(self, hello: Hello, state: OuterState) -> Joined:
        self._hello = hello
        self._member = hello.member
        self._step = hello.step
        self._published = state.copy()
        self._link = self._connect(hello)
        # Connection settings may differ between islands.
        settings = {key: value for key, value in hello.settings.items() if not key.startswith("transport.")}
        self._spec = RunSpec.of(hello.run_id, settings, state.fragments, state.hand_over)
        deadline = self._deadline()
        threading.Thread(target=self._beat, daemon=True, name="hub-beat").start()
        self._retry(lambda: self._enter(state, deadline), deadline)
        taken: list[DownloadedState] = []
        while len(taken) < self.passes and (not taken or taken[-1].joined.heals):
            taken.append(self._retry(lambda: self._take(state, whole=True), deadline))
        admit = lambda: self._ask("POST", "/admit", {"slot": state.slot, "warming": True})
        admitted = self._retry(admit, deadline)
        self._joined = True
        # Peers wait for this island from now on. Slots in progress without it finish before its first offer.
        while self.passes > 1:
            taken.append(self._retry(lambda: self._take(state, whole=True), deadline))
            if taken[-1].settled:
                admitted = self._retry(admit, deadline)  # the others have trained on
                break
            self._note(Waiting("the others", time.time(), "a slot began before this island came"))
            self._pause(RETRY_S)
        self._state.done()
        self._note(None)
        self._entered = True
        if hello.finished:
            logger.info("the hub holds the run's last state; no island needs this one's")
        heals = tuple(heal for each in taken for heal in each.joined.heals)
        late = admitted.get("late", False)  # unknown over a spool
        joined = replace(taken[-1].joined, step=int(admitted["step"]), heals=heals, late=late)
        return replace(joined, heals=(joined.as_one_heal(),)) if heals else joined

    def _deadline(self) -> Deadline:
        return Deadline(self._patience_s, lambda: self._last_progress)

    def _enter(self, state: OuterState, deadline: Deadline) -> None:
        """Repeat the join request until the hub's state is ready, uploading this island's state if the run starts from it."""
        began, uploaded = time.time(), float("inf")
        while True:
            reply = self._ask("POST", "/join", self._introduction(state))
            if reply["status"] == "take":
                return
            if reply["status"] == "upload":
                tensors = state.tensors()
                for name, ranges in reply["missing"].items():
                    path = reply.get("at", {}).get(name) or f"/state/{name}"
                    self._put(path, tensors[name].view(torch.uint8), ranges)
                continue
            self._note(Waiting(str(reply["why"]), began, "reported by the hub"))
            if reply.get("uploaded", 0) > uploaded:  # by the island that this one waits for
                self._last_progress = time.monotonic()
            uploaded = reply.get("uploaded", 0)
            if deadline.expired:
                if not self._can_request_bootstrap(reply.get("founders")):
                    raise Resumable(
                        f"waited {self._patience_s:g} s (lighthouse.patience_s) for {reply['why']}"
                    )
                self._overdue = True
                deadline.restart()
                continue
            self._pause(ASK_AGAIN_S)

    def _can_request_bootstrap(self, founders: int | None) -> bool:
        """Whether reporting a timeout could let the hub bootstrap with the present islands.

        The timeout is reported only once. Over a spool the hub does not report how many islands are present.
        """
        hello = self._hello
        present = hello.num_islands if founders is None else founders
        fewer = hello.found != "wait_all" and may_bootstrap(hello.found, hello.num_islands, present, True)
        return fewer and not self._overdue

    def _introduction(self, state: OuterState) -> dict[str, Any]:
        return {
            "terms": self._spec.to_json(),
            "step": self._step,
            "state": state.describe(),
            "overdue": self._overdue,
            "amend": self._amend,
        }

    def _rejoin(self) -> None:
        """Rejoin after the hub has restarted or evicted this island."""
        with self._joining:
            with contextlib.suppress(RequestError):
                if self._sign_of_life()["member"]:
                    return
            self._check()  # leaving makes the hub reject the polls that are still open
            logger.warning("joining the hub again")
            self._enter(self._published, self._deadline())
            if self._joined:
                self._ask("POST", "/admit", {"slot": self._published.slot})
            self._note(None)

    def _beat(self) -> None:
        """Send heartbeats even between slots: peers wait for this island as soon as the hub readmits it."""
        while True:
            self._beat_now.wait(self._beat_s)
            self._beat_now.clear()
            if self._left.is_set():
                return
            try:
                self._sign_of_life()
            except (Unreachable, UserError) as error:
                logger.debug("heartbeat: %s", error)
            except RequestError as refusal:
                logger.debug("heartbeat: %s", refusal)
                if self._joined and refusal.kind == "stranger":
                    # Persistent errors are raised to the caller that waits for an outcome.
                    with contextlib.suppress(Unreachable, RequestError, Resumable):
                        self._rejoin()

    def _sign_of_life(self) -> dict[str, Any]:
        assert self._link is not None
        if not self.awake():
            raise Unreachable("requests to the hub are paused while a rank of this island is stalled")
        idle = max(0.0, time.monotonic() - self._alive)
        body = {"step": self._step, "slot": self._published.slot, "idle_s": idle, "step_s": self._step_s}
        try:
            answer = self._link.beat(body)
        except (Unreachable, RequestError) as error:
            drop_tracebacks(error)
            raise
        self._heard, self._settling = time.monotonic(), answer.get("settling") is True
        return answer

    @property
    def is_cut_off(self) -> bool:
        return self._settling or time.monotonic() - self._heard > SILENCE_S + 2 * self._beat_s

    @property
    def offline_s(self) -> float:
        """Seconds since the hub last responded."""
        return time.monotonic() - self._heard

    def offline_reason(self) -> str:
        if not self._entered or not 0 < self.offline_timeout_s < self.offline_s:
            return ""
        return f"no response from {self.address} for {self.offline_s:.0f} s (island.offline_timeout_s)"

    @property
    def address(self) -> str:
        """The other end of the link, for messages."""
        return f"the hub at {self._url}"

    def publish(self, state: OuterState) -> None:
        self._published = state.copy()
        self._live()

    def progress(self, step: int) -> None:
        self._step = step
        self._drain_delay.stepped()
        self._live()

    def reached(self) -> int:
        with contextlib.suppress(Unreachable, RequestError):
            return int(self._ask("POST", "/admit", {"slot": self._published.slot})["step"])
        return 0

    def _live(self) -> None:
        self._alive = time.monotonic()

    def stop(self) -> None:
        self._stop.set()

    def leave(self, reason: str) -> str:
        if self._left.is_set():
            return ""
        if reason == "drain" and self._joined and self._hello.num_islands > 1 and not self._following:
            self._drain_delay.stay()
        self._left.set()
        self._beat_now.set()
        if self._link is not None:
            kept = [n for n, offer in list(self._offers.items()) if self._following and offer.uploaded]
            body = {"reason": reason, **({"submissions": kept} if kept and reason != "done" else {})}
            notify_leave(lambda: self._ask("POST", "/leave", body), f"the hub at {self._link.url}")
            self._link.close()
        return ""

    # ---- state -----------------------------------------------------------------------------------------------------

    def heal(self, state: OuterState) -> Joined:
        deadline = self._deadline()
        taken = self._retry(lambda: self._take(state, whole=False), deadline)
        self._retry(lambda: self._ask("POST", "/admit", {"slot": state.slot}), deadline)
        self._state.done()
        self._note(None)
        return taken.joined

    def _take(self, state: OuterState, whole: bool) -> DownloadedState:
        """Copy the hub's state, or only its newer fragments, into ``state``. Raises Unreachable or RequestError."""
        began = time.monotonic()
        self._note(Waiting(f"the hub at {self._url}", time.time(), "its state"))
        offered, self._offered = self._offered or self._ask("GET", "/state"), None
        places = offered.get("at", {})
        get = lambda name, to: self._get(places.get(name) or f"/state/{offered['key']}/{name}", to)
        last_progress = self._last_progress
        has_log = offered.get("log")
        try:
            received = self._replay(state, state_key(offered["state"])) if has_log else 0
            if state.describe() != offered["state"]:
                received += self._state.take(state, offered, get, whole, self._hello.clock)
        except ValueError as error:
            self._last_progress = last_progress  # a corrupt state is discarded, so it is no progress
            raise Unreachable(f"the hub's state arrived damaged: {error}") from error
        except Unreachable:
            if has_log and self.passes > 1 and self._last_progress > last_progress:
                self._offered = offered  # finish this snapshot instead of starting on a newer one
            raise
        self.publish(state)
        heal = Heal(HUB_SOURCE, received, time.monotonic() - began, max(s.version for s in state.states))
        present = tuple(int(i) for i in offered["present"])
        receipts = msgspec.convert(offered.get("receipts"), Receipts | None)  # earlier hubs send none
        joined = Joined(int(offered["step"]), (heal,) if received else (), present, receipts=receipts)
        return DownloadedState(joined, bool(offered["settled"]), state_key(offered["state"]))

    def _replay(self, state: OuterState, target: str) -> int:
        """Bring ``state`` to the one named ``target`` if the result log reaches back far enough. Return the bytes."""

        def request(start: str) -> Any:
            return self._ask("POST", "/log", {"from": start, "to": target}, wait=0)["entries"]

        if self._entered:
            return sum(each.outcome.bytes_received for each in self.log.catch_up(state, target, request))
        # An interrupted join saves nothing, so it can advance in place, without keeping the old state.
        state.storage.before_replace(state.describe())
        start = state_key(state.describe())
        for entry in (start != target and request(start)) or ():
            if (replayed := self.log.apply(state, entry)) is None:
                break
            self.replayed.append(replayed)
            self._replayed_bytes += replayed.outcome.bytes_received
            self.publish(state)
        received, self._replayed_bytes = self._replayed_bytes, 0
        return received

    # ---- slots that the hub schedules ------------------------------------------------------------------------------

    def follow(
        self, state: OuterState, gated: bool, prepare: Callable[[int, torch.Tensor], None]
    ) -> Follower:
        """Start following the hub's announcements and results from ``state``."""
        self._following = True
        return Follower(self, state, gated, prepare)

    def report(self, step: int, step_s: float) -> None:
        """Send the island's step and step time now, because they drive the hub's clock."""
        self._step, self._step_s = step, step_s
        self._live()
        self._beat_now.set()

    def submit(self, header: Header, payload: torch.Tensor) -> None:
        """Keep a delta at the hub, across hub restarts, until a slot consumes it. Does not block."""
        self._start(Offer(header, payload, None, time.monotonic()))

    def uploading(self) -> set[int]:
        """Return the numbers of the submissions that the hub does not hold completely."""
        return {number for number, offer in list(self._offers.items()) if not offer.uploaded}

    def await_uploads(self, since: float, timeout_s: float) -> bool:
        """Wait briefly. Return whether the uploads that began at ``since`` have finished or cannot finish."""
        self._live()
        with self._news:
            if self._news.wait_for(lambda: self._fault is not None or not self.uploading(), timeout_s):
                return True
        stalled_s = time.monotonic() - max(since, self._last_upload)
        return stalled_s > (self.withdraw_s if self.is_cut_off else STALL_S)

    def receipt(self, number: int) -> Outcome | None:
        """Return, once, the slot that consumed a submission and its participants."""
        return self._outcomes.pop(number, None)

    def forget(self, number: int) -> None:
        """Stop tracking a submission that is known to be consumed."""
        with self._news:
            self._offers.pop(number, None)
            self._outcomes.pop(number, None)

    def hold(self, state: OuterState) -> None:
        """Like ``publish``, from a background thread, which says nothing about the training loop's health."""
        self._published = state.copy()

    def reload(self, state: OuterState) -> tuple[Heal, ...]:
        """Download the fragments in which the hub is ahead. Raises Unreachable or RequestError."""
        taken = self._take(state, whole=False)
        self._state.done()
        self._note(None)
        if state_key(state.describe()) != taken.key:
            # The hub lost commits that this island holds. It adopts a longer history only from a joiner.
            self._ask("POST", "/leave", {"reason": "rejoining with a longer history"})
            self._pause(SLOWEST_RETRY_S)
        return taken.joined.heals

    def long_poll(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Raises Unreachable or RequestError."""
        return self._ask("POST", path, body, wait_s=POLL_S, wait=int(POLL_S))

    def repeat(self, call: Callable[[], None]) -> None:
        """Call a function again and again in a thread, with retries, until the island leaves."""

        def run() -> None:
            with self._reporting_faults():
                while True:
                    self._retry(call, None)

        threading.Thread(target=run, daemon=True, name="hub-follow").start()

    def check(self) -> None:
        """Raise the error that ended a background thread, if any."""
        self._live()
        if self._fault is not None:
            raise self._fault

    # ---- slots -----------------------------------------------------------------------------------------------------

    def offer(self, header: Header, payload: torch.Tensor, outer_step: OuterStep) -> None:
        self._start(Offer(header, payload, outer_step, time.monotonic()))

    def _start(self, offer: Offer) -> None:
        self._live()
        self._traffic.open(offer.header.slot)
        self._offers[offer.header.slot] = offer
        threading.Thread(target=self._run, args=(offer,), daemon=True, name="hub-slot").start()

    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        self._live()
        with self._news:
            self._news.wait_for(lambda: slot in self._outcomes or self._fault is not None, timeout=timeout_s)
            if self._fault is not None:
                raise self._fault
            return self._outcomes.pop(slot, None) or self._withdrawal.give_up(slot, self._waiting)

    def withdraw(self) -> None:
        self._withdrawal.begin()
        for offer in list(self._offers.values()):
            offer.withdrawn = True

    def waiting(self) -> Waiting | None:
        if (waiting := self._waiting) is None:
            return None
        return waiting.more(self._traffic.progress(waiting.slot) or self._state.progress())

    def _run(self, offer: Offer) -> None:
        def attempt() -> Outcome:
            try:
                return self._carry(offer)
            except (Unreachable, RequestError):
                offer.retrying, offer.uploaded = True, False
                raise

        with self._reporting_faults():
            outcome = self._retry(attempt, None)
            self._note(None)
            self._finish(offer, outcome)

    @contextlib.contextmanager
    def _reporting_faults(self) -> Iterator[None]:
        """Pass a background thread's failure to the training loop, which would otherwise wait forever."""
        try:
            yield
        except BaseException as error:  # noqa: BLE001 - raised in ``result``
            if self._left.is_set():
                return
            with self._news:
                self._fault = UserError(str(error)) if isinstance(error, RequestError) else error
                self._news.notify_all()

    def _carry(self, offer: Offer) -> Outcome:
        """Send the header and missing payload ranges until the hub finalizes the slot. Idempotent."""
        slot = offer.header.slot
        reply: dict[str, Any] = {"status": "unknown"}
        since = time.time()
        while True:
            if offer.withdrawn and reply["status"] in ("unknown", "open"):
                reply = self._ask("POST", f"/slots/{slot}/withdraw")
                if reply["status"] == "unknown":
                    reply = {"status": "withdrawn"}
                offer.withdrawn = False
            elif reply["status"] == "unknown":
                if self._is_forgotten(offer):
                    return Outcome(slot, "withdrawn")
                if self._would_overtake(offer):
                    self._check()
                    self._pause(RETRY_S)
                    continue
                reply = self._ask("POST", f"/slots/{slot}/header", offer.header.to_json())
                offer.retrying = False
            elif reply["status"] == "open":
                target = tuple(int(i) for i in reply["islands"]) or "the hub"
                why = f"{reply['phase']} of slot {slot}, through the hub at {self._url}"
                self._note(Waiting(target, since, why, slot))
                with self._news:
                    offer.uploaded = not reply["missing"]
                    self._news.notify_all()
                if reply["missing"]:
                    self._traffic.expect(slot, sum(stop - start for start, stop in reply["missing"]))
                    path = reply.get("at") or f"/slots/{slot}/payload"
                    try:
                        self._put(path, offer.payload, reply["missing"], slot, of=offer.payload.nbytes)
                    except RequestError as refusal:
                        if refusal.kind != "gone":  # "gone": the upload is complete or the slot is finalized
                            raise
                # A stopping island is waiting for the hub to confirm its submission.
                wait_s = 0.0 if offer.outer_step is None and not offer.uploaded else POLL_S
                reply = self._ask("GET", f"/slots/{slot}/outcome", wait_s=wait_s, wait=int(wait_s))
            else:
                return self._outcome(offer, reply)

    def _would_overtake(self, offer: Offer) -> bool:
        """Whether an earlier slot is backing off. A restarted hub would skip it if this one committed first."""
        ordered = offer.outer_step is not None  # decoupled submissions are independent
        return ordered and any(
            o.retrying and o.header.slot < offer.header.slot for o in list(self._offers.values())
        )

    def _is_forgotten(self, offer: Offer) -> bool:
        return offer.outer_step is None and offer.header.slot not in self._offers

    def _outcome(self, offer: Offer, reply: dict[str, Any]) -> Outcome:
        slot = offer.header.slot
        if reply["status"] == "withdrawn":
            return Outcome(slot, "withdrawn", reason="asked to stop")
        if reply["status"] == "behind":
            return Outcome(slot, "behind", reason=str(reply["reason"]))
        if offer.outer_step is None:
            return Outcome(int(reply["slot"]), "committed", tuple(reply["participants"]))
        place = reply.pop("at", "")
        record = SlotRecord.from_json(reply)
        if record.status == "failed":
            return Outcome(slot, "failed", reason=record.reason, present=record.present)
        if offer.merged is None:
            into = self._published.storage.new_payload(offer.header.fragment, slot, record.nbytes)
            offer.merged = Upload(record.nbytes, into)
        self._traffic.expect(slot, sum(stop - start for start, stop in offer.merged.missing()))
        try:
            self._get(place or f"/slots/{slot}/result", offer.merged, slot)
        except RequestError as refusal:
            if refusal.kind != "gone":
                raise
            return Outcome(slot, "behind", reason=str(refusal))
        advance = offer.outer_step(self._merge.decode(offer.header.fragment, offer.merged.data))
        if f"{advance.digest} {advance.merged}" != record.digest:
            return Outcome(slot, "behind", reason="our bits differ from the hub's")
        common = {f.name: getattr(record, f.name) for f in fields(SlotResult)}
        return Outcome(**common, advance=advance)

    def _finish(self, offer: Offer, outcome: Outcome) -> None:
        sent, received = self._traffic.close(offer.header.slot)
        outcome = replace(
            outcome,
            exchange_s=time.monotonic() - offer.began,
            bytes_sent=sent,
            bytes_received=received,
        )
        with self._news:
            if not self._is_forgotten(offer):
                self._outcomes[offer.header.slot] = outcome
            self._offers.pop(offer.header.slot, None)
            self._news.notify_all()

    # ---- requests --------------------------------------------------------------------------------------------------

    def _retry(self, call: Callable[[], T], deadline: Deadline | None) -> T:
        """Retry with backoff until success or ``deadline``. Slot threads pass no deadline and retry indefinitely.

        Raises Resumable, and UserError as ``RetryPolicy`` does.
        """
        pause, since = RETRY_S, time.time()
        if deadline is not None:
            deadline.restart()  # the previous request has succeeded
        while True:
            self._check()
            try:
                try:
                    return call()
                except RequestError as refusal:
                    if refusal.kind != "stranger":
                        raise
                    self._rejoin()
                    continue
            except Unreachable as error:
                why = self._retry_policy.beside(str(error))
                if deadline is not None and deadline.expired:
                    raise Resumable(
                        f"waited {self._patience_s:g} s (lighthouse.patience_s) for the hub: {error}"
                    ) from error
            except RequestError as refusal:
                why = self._retry_policy.hear(refusal, self._joined)
            self._note(Waiting(f"the hub at {self._url}", since, why))
            self._pause(pause)
            pause = min(2 * pause, SLOWEST_RETRY_S)

    def _check(self) -> None:
        if self._left.is_set():
            raise Resumable("this island has left")

    def _pause(self, seconds: float) -> None:
        self._live()
        if self._stop.wait(seconds):
            raise Resumable("stopped while waiting for the hub")

    @property
    def _url(self) -> str:
        return self._link.url if self._link else "?"

    def _note(self, waiting: Waiting | None) -> None:
        self._waiting = waiting

    def _ask(
        self, method: str, path: str, body: Any = None, wait_s: float = 0.0, **query: int
    ) -> dict[str, Any]:
        assert self._link is not None
        answer = self._link.ask(method, path, body, wait_s=wait_s, **query)
        self._retry_policy.over()
        return answer

    def _put(self, path: str, data: torch.Tensor, ranges: Any, slot: int | None = None, **query: int) -> None:
        assert self._link is not None
        self._link.put(path, data, [(int(a), int(b)) for a, b in ranges], self._moved(slot, "sent"), **query)

    def _get(self, path: str, into: Upload, slot: int | None = None) -> None:
        assert self._link is not None
        self._link.get(path, into, self._moved(slot, "received"))

    def _moved(self, slot: int | None, which: Literal["sent", "received"]) -> Callable[[int], None]:
        """Count a slot's bytes. For a state transfer, record progress and raise Resumable after a stop request."""

        def moved(size: int) -> None:
            if slot is None:
                if not self._following:  # the training loop is waiting for this transfer
                    self._live()
                self._last_progress = time.monotonic()
                if self._stop.is_set():
                    raise Resumable("stopped while transferring the run's state")
            else:
                self._last_upload = time.monotonic()
                self._traffic.add(slot, **{which: size})

        return moved
