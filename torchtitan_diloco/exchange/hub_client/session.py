"""An island's membership at the hub: the join handshake, heartbeats, and retries that rejoin."""

import contextlib
import logging
from collections.abc import Callable

import numpy as np
import torch
from msgspec import UNSET

from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.errors import Absent, HubUnavailable, Resumable, UserError, drop_tracebacks
from torchtitan_diloco.exchange.activity import Activity
from torchtitan_diloco.exchange.deadline import Deadline
from torchtitan_diloco.exchange.hub_client.connection import Connection, notify_leave
from torchtitan_diloco.exchange.transport import (
    Hello,
    LineageSuperseded,
    Waiting,
)
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.net.hub_protocol import (
    MODEL_RECORD,
    Admit,
    Admitted,
    Alive,
    Awaited,
    Heartbeat,
    Join,
    JoinReply,
    Leave,
    SendState,
    TakeState,
    Wait,
)
from torchtitan_diloco.net.protocol import PROTOCOL
from torchtitan_diloco.outer.history.membership import may_bootstrap
from torchtitan_diloco.outer.outage import STUCK_S, Outage
from torchtitan_diloco.outer.slots import Pace
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.runtime import end_training_unless, start_thread, threading, time
from torchtitan_diloco.util.schema import convert

logger = logging.getLogger(__name__)


RETRY_S = 0.1
ASK_AGAIN_S = 0.5  # while the hub has nothing new
SLOWEST_RETRY_S = 1.0  # once the hub is back, the others wait for this island's header
SILENCE_S = 2.0  # beyond two heartbeats; on a full link that loses packets an answer has taken up to 0.7 s


class WaitingForState(Waiting):
    """A join's wait for the state of another island, which is no fault of this one."""


class Session:
    """Keeps the island a member, across hub restarts and evictions.

    It lives on rank 0, and owns the heartbeat thread. Any thread that the hub calls a stranger rejoins, and
    ``_joining`` lets one do so at a time. ``published`` is replaced, never changed, so it needs no lock.

    Attributes:
        published: The island's latest outer state.
        admitted: The hub has admitted this island at least once.
        has_reached_hub: The hub has answered a join request, so its address is right.
        rejoins: Counts the attempts to rejoin. The hub may have forgotten what it reported before the latest.
        is_in_outage: Returns whether the hub is away, and ``island.offline_timeout_s`` limits the wait for it.
        found_after_s: ``island.found_after_s``.
        requested_scales, activity: See ``Transport``.
        outage, has_spools: Those in the hub's latest reply.
    """

    def __init__(
        self, connection: Connection, interval_s: float, amend: bool, awake: Callable[[], bool]
    ) -> None:
        self._connection = connection
        self._interval_s = interval_s
        self._amend = amend
        self._awake = awake
        self.admitted = False
        self.has_reached_hub = False
        self.rejoins = 0
        self.is_in_outage: Callable[[], bool] = lambda: False
        self.found_after_s = connection.patience_s
        self.requested_scales: dict[str, float] | None = None
        self.activity: Activity | None = None
        self.outage = Outage()
        self.has_spools = False
        self._stalled_s = 0.0
        self._joining = threading.RLock()
        self._overdue = False  # timed out, and the bootstrap rule allows fewer islands
        self._step = 0
        self._step_s = 0.0
        self._fastest: Pace | None = None
        self._heartbeat_due = threading.Event()
        self._is_rejoining = False  # in the thread that a refused heartbeat has started
        self._last_response = time.monotonic()
        self._last_in_touch = self._last_response  # like that, but leaves out responses during such a rejoin
        self._settling = False  # the hub is back, and waits for islands that may have died meanwhile

    def join(self, hello: Hello, state: OuterState) -> None:
        """Start the heartbeats, and block until the hub has a state to offer."""
        self._hello = hello
        self._step = hello.step
        self.published = state.copy()
        # Connection settings may differ between islands.
        settings = {k: value for k, value in hello.settings.items() if not k.startswith("transport.")}
        self._spec = RunSpec.of(hello.run_id, settings, state.fragments, state.hand_over)
        self._record = torch.from_numpy(np.frombuffer(hello.pack_record(), np.uint8).copy())
        deadline = self._connection.deadline()
        # Heartbeats begin first, because an upload of the state can outlast the hub's lease.
        self._start_thread("hub-beat", self._send_heartbeats)
        self.retry(lambda: self._enter(state, deadline), deadline)

    def admit(self, slot: int, warming: bool = False) -> Admitted:
        """Ask to participate from ``slot`` on. Raises Unreachable or RequestError."""
        request = Admit(slot, warming=warming, generation=self.published.generation)
        reply = self._connection.ask("POST", "/admit", request.to_json())
        self.admitted = True
        return Admitted.from_json(reply)

    def leave(self, reason: str, submissions: list[int]) -> None:
        """Close the connection. The hub keeps the ``submissions`` for later slots."""
        # Close before the hub is told, or a thread whose request it then refuses would rejoin.
        self._close()
        if (link := self._connection.link) is not None:
            body = Leave(reason, submissions).to_json()
            notify_leave(lambda: self._connection.ask("POST", "/leave", body), f"the hub at {link.url}")
            link.close()

    def abandon(self) -> None:
        """Close the connection without telling the hub, so that this incarnation can join again through a spool."""
        self._close()
        if (link := self._connection.link) is not None:
            link.close()

    def _close(self) -> None:
        self._connection.closed.set()
        self._heartbeat_due.set()

    def hold(self, state: OuterState) -> None:
        """Publish the state that heartbeats describe, and that a rejoin offers to a hub which has lost it."""
        if state.generation != self.published.generation:
            self._step = 0  # the island's steps belong to the discarded history
        self.published = state.copy()

    def report(self, step: int, step_s: float | None = None) -> None:
        """Set the progress that heartbeats carry. A step time is sent at once."""
        self._step = step
        self._connection.mark_alive()
        if step_s is not None:
            self._step_s = step_s
            self._heartbeat_due.set()

    def fastest_peer(self, step_s: float) -> Pace | None:
        """Set the step time that heartbeats carry, and return the pace in the hub's latest reply."""
        self._step_s = step_s
        return self._fastest

    def retry[T](self, call: Callable[[], T], deadline: Deadline | None) -> T:
        """Retry with backoff until success or ``deadline``. Slot threads pass no deadline and retry indefinitely.

        Raises Resumable, LineageSuperseded after a rollback, and UserError as ``RetryPolicy`` does.
        """
        pause = RETRY_S
        since = time.time()
        if deadline is not None:
            deadline.restart()  # the previous request has succeeded
        while True:
            self._connection.raise_if_closed()
            try:
                try:
                    return call()
                except RequestError as error:
                    if error.kind != "stranger":
                        raise
                    self.rejoin()
                    continue
            except Unreachable as error:
                why = self._connection.retry_policy.beside(str(error))
                if deadline is not None and self._has_expired(deadline):
                    raise HubUnavailable(
                        f"waited {self._connection.patience_s:g} s (lighthouse.patience_s) for the hub: {error}"
                    ) from error
            except RequestError as error:
                if error.kind == "rolled_back":
                    raise LineageSuperseded(str(error)) from None
                why = self._connection.retry_policy.hear(error, member=self.admitted)
            self._connection.waiting = Waiting(f"the hub at {self._connection.url}", since, why)
            self._connection.pause(pause)
            pause = min(2 * pause, SLOWEST_RETRY_S)

    def _has_expired(self, deadline: Deadline) -> bool:
        """Whether ``lighthouse.patience_s`` has passed. An outage restarts it, since the training loop times outages."""
        if self.is_in_outage():
            deadline.restart()
        return deadline.expired

    def _enter(self, state: OuterState, deadline: Deadline) -> None:
        """Repeat the join request until the hub's state is ready, uploading this island's state if the run starts from it."""
        began = time.time()
        has_sent_state = False
        while True:
            request = Join(
                self._spec.to_json(),
                self._step,
                state.describe(),
                overdue=self._overdue,
                amend=self._amend,
                rejoins=self.admitted,
                record_bytes=len(self._record),
                defaults=self._hello.defaults.as_begun() if self.admitted else self._hello.defaults,
                folder_id=self._hello.folder_id,
                started=self._hello.started,
            )
            reply = self._join(request)
            self._last_response = time.monotonic()
            # A spool link makes up a wait until the hub's answer arrives.
            self.has_reached_hub |= not isinstance(reply, Wait) or reply.awaited is not Awaited.OTHER
            if isinstance(reply, TakeState):
                return
            if isinstance(reply, SendState):
                has_sent_state = bool(reply.missing.keys() - {MODEL_RECORD})
                self._upload(state, reply)
                continue
            if reply.awaited is Awaited.STATE:
                deadline.restart()
                self._connection.waiting = WaitingForState(reply.why, began, "reported by the hub")
            else:
                self._connection.waiting = Waiting(reply.why, began, "reported by the hub")
            # A changed request would cancel a state that is on its way through a spool, in either direction.
            lacks_islands = reply.awaited is Awaited.FOUNDERS and not has_sent_state
            has_waited = lacks_islands and time.time() - began > self.found_after_s
            has_expired = self._has_expired(deadline)
            if (has_waited or has_expired) and self._can_request_bootstrap(reply.present):
                self._overdue = True
                deadline.restart()
            elif has_expired:
                raise Resumable(
                    f"waited {self._connection.patience_s:g} s (lighthouse.patience_s) for {reply.why}"
                )
            else:
                self._connection.pause(ASK_AGAIN_S)

    def _upload(self, state: OuterState, request: SendState) -> None:
        """Send the requested ranges. Raises Absent rather than restart the run from a purged island's initial weights."""
        if self._hello.lost_checkpoints and not self.admitted:
            # The hub may also ask for a sample of one anchor, only to test the link.
            parts = [ranges for name, ranges in request.missing.items() if name != MODEL_RECORD]
            nbytes = sum(stop - start for ranges in parts for start, stop in ranges)
            if nbytes >= torch.float32.itemsize * sum(self._spec.sizes):
                raise Absent(self._hello.lost_checkpoints)
        tensors = {**state.tensors(), MODEL_RECORD: self._record}
        for name, ranges in request.missing.items():
            path = request.at.get(name) or f"/state/{name}"
            self._connection.put(path, tensors[name].view(torch.uint8), ranges)

    def _join(self, request: Join) -> JoinReply:
        try:
            reply: JoinReply = convert(self._connection.ask("POST", "/join", request.to_json()), JoinReply)
        except RequestError as error:
            # A plug-in's link need only pass on a refusal's kind and reason.
            if error.kind == "other_defaults" and error.defaults is None:
                terms = self._connection.ask("GET", "/terms", protocol=PROTOCOL).get("terms")
                error.defaults = RunDefaults(terms["defaults"]).as_begun() if terms else None
            raise
        return reply

    def _can_request_bootstrap(self, founders: int | None) -> bool:
        """Whether reporting a timeout could let the hub bootstrap with the present islands.

        The timeout is reported only once. Over a spool the hub does not report how many islands are present.
        """
        hello = self._hello
        present = hello.num_islands if founders is None else founders
        if self._overdue or hello.found == "wait_all":
            return False
        return may_bootstrap(hello.found, hello.num_islands, present, overdue=True)

    def rejoin(self) -> None:
        """Rejoin after the hub has restarted or evicted this island."""
        with self._joining:
            if self._connection.rolled_back:
                raise RequestError("rolled_back", "the run was rolled back")
            # Another thread may have rejoined while this one waited for the lock.
            with contextlib.suppress(RequestError):
                if self.heartbeat().member:
                    return
            self._connection.raise_if_closed()  # leaving makes the hub reject the polls that are still open
            logger.warning("joining the hub again")
            self.rejoins += 1
            self._enter(self.published, self._connection.deadline())
            if self.admitted:
                self.admit(self.published.slot)
            self._connection.waiting = None

    def _start_thread(self, name: str, call: Callable[[], None]) -> None:
        start_thread(name, call, on_failure=end_training_unless(self._connection.closed.is_set))

    def _send_heartbeats(self) -> None:
        """Send heartbeats even between slots: peers wait for this island as soon as the hub readmits it."""
        while True:
            self._heartbeat_due.wait(self._interval_s)
            self._heartbeat_due.clear()
            if self._connection.closed.is_set():
                return
            try:
                self.heartbeat()
            except (Unreachable, UserError) as error:
                logger.debug("heartbeat: %s", error)
            except RequestError as error:
                logger.debug("heartbeat: %s", error)
                if self.admitted and error.kind == "stranger" and not self._is_rejoining:
                    # Heartbeats must go on: a rejoin may upload the state, or wait for hours.
                    self._is_rejoining = True
                    self._start_thread("hub-rejoin", self._try_rejoin)

    def _try_rejoin(self) -> None:
        try:
            # Persistent errors are raised to the caller that waits for an outcome.
            with contextlib.suppress(Unreachable, RequestError, Resumable, UserError):
                self.rejoin()
        finally:
            self._is_rejoining = False

    def heartbeat(self) -> Alive:
        """Send one heartbeat. Raises Unreachable or RequestError."""
        assert self._connection.link is not None
        if not self._awake():
            raise Unreachable("requests to the hub are paused while a rank of this island is stalled")
        idle = max(0.0, time.monotonic() - self._connection.last_alive)
        activity = self.activity.report() if self.activity else UNSET
        body = Heartbeat(self._step, self.published.slot, idle, self._step_s, activity).to_json()
        try:
            answer = Alive.from_json(self._connection.link.beat(body))
        except (Unreachable, RequestError) as error:
            drop_tracebacks(error)
            raise
        except ValueError as error:  # for example from a proxy; it must not end the heartbeats
            raise Unreachable(f"the reply to a heartbeat is not the hub's: {error}") from None
        self._last_response = time.monotonic()
        if not self._is_rejoining:
            self._last_in_touch = self._last_response
        self._settling = answer.settling
        self._fastest = answer.fastest or None
        self.requested_scales = answer.lr_scales
        self._stalled_s = answer.stalled_s or 0.0
        self.outage = answer.outage or Outage()
        self.has_spools = bool(answer.has_spools)
        return answer

    def is_stuck(self, waited_s: float) -> bool:
        # The hub's figure is up to one heartbeat old. Between two heartbeats, it takes a healthy island for stalled too.
        limit_s = STUCK_S - self._interval_s if waited_s >= STUCK_S else STUCK_S
        return self._stalled_s >= max(limit_s, 2 * self._interval_s)

    @property
    def offline_s(self) -> float:
        return time.monotonic() - self._last_response

    @property
    def is_cut_off(self) -> bool:
        """Whether no result can be expected soon, so that the island had better train on than wait."""
        silent_s = time.monotonic() - self._last_in_touch
        return self._settling or silent_s > SILENCE_S + 2 * self._interval_s
