"""Transport for islands that cannot reach one another. Each connects to the hub, which commits, merges and stores."""

import contextlib
import logging
from collections.abc import Callable
from typing import Any

import torch

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.config.validation.timeouts import OFFLINE_S
from torchtitan_diloco.errors import OtherDefaults, UserError
from torchtitan_diloco.exchange.decoupled import DecoupledTransport
from torchtitan_diloco.exchange.hub_client.connection import Connection
from torchtitan_diloco.exchange.hub_client.follower import Follower
from torchtitan_diloco.exchange.hub_client.http import STREAMS, HubLink, Link
from torchtitan_diloco.exchange.hub_client.session import Session
from torchtitan_diloco.exchange.hub_client.slots import POLL_S, Offer, SlotExchange
from torchtitan_diloco.exchange.hub_client.state_transfer import EarlyDownload, Replayed, StateTransfer
from torchtitan_diloco.exchange.transport import (
    DrainDelay,
    Heal,
    Hello,
    Joined,
    Merge,
    Outcome,
    Waiting,
    register_transport,
)
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.observe.reading import EventTail
from torchtitan_diloco.outer.outage import Outage
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.slots import Pace
from torchtitan_diloco.outer.state import OuterState, OuterStep
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

PASSES = 3  # catch-up passes for slots committed during a joiner's download
RECENT_BYTES = 1 << 22  # of the event log


def _has_joined_before(hello: Hello, state: OuterState) -> bool:
    """Whether the island's checkpoint or its recent events show that an earlier job has reached the run."""
    if state.slot or hello.folder is None:
        return state.slot > 0
    events = EventTail(IslandPaths(hello.folder).events, RECENT_BYTES).read()
    return any(event["event"] in ("join", "round") for event in events)


@register_transport("hub")
class HubTransport(DecoupledTransport):
    """A gateway's hub client. It combines a session, a slot exchange and a state transfer over one connection.

    It lives on rank 0, and serves one membership: after a rollback the island builds another. ``join`` and ``heal``
    block, so they run in a background thread. The other calls come from the training thread, from the data path,
    which hands over the encoded deltas, and from the threads of a `Follower`.

    Args:
        island: The settings of [island]: its id, and its timeouts for outages and unmerged work.
        lighthouse: Supplies ``heartbeat_interval_s`` and ``patience_s``. No Lighthouse is contacted.
        transport: The settings of [transport]: the hub's addresses, the credentials and a plug-in's options.
        merge: Decodes the results that the hub sends.

    Raises:
        UserError: ``transport.urls`` is empty, and the transport lacks the trait ``hub_link``.
    """

    passes = PASSES
    withdraw_s = 5.0  # see WithdrawalTimeout
    offline_timeout_s = OFFLINE_S
    unmerged_timeout_s = 0.0
    can_return = True  # an incarnation that has left may join again
    early_download: EarlyDownload | None = None  # for ``join`` to continue

    def __init__(
        self, island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig, merge: Merge
    ) -> None:
        self._config = transport
        self._island = island.id
        self._require_address()
        if island.offline_timeout_s is not None:
            self.offline_timeout_s = island.offline_timeout_s
        self.unmerged_timeout_s = island.unmerged_timeout_s
        self._connection = connection = Connection(island.id, transport.token_file, lighthouse.patience_s)
        self._session = Session(
            connection,
            lighthouse.heartbeat_interval_s,
            amend=island.amend,
            awake=lambda: self.awake(),  # the caller replaces ``awake`` after construction
        )
        self._slots = SlotExchange(connection, self._session, merge, self.withdraw_s)
        self._states = StateTransfer(connection, self._session, merge, self.passes)
        self.log = self._states.log
        self.replayed = self._states.replayed  # the slots that ``join`` replayed
        self._has_peers = False
        self._has_own_offline_timeout = island.offline_timeout_s is not None
        self._was_member = False  # in this process
        self._may_idle = False  # whether a join may hold the job's nodes through an outage
        self._has_joined_before = False  # in an earlier job
        self._session.is_in_outage = self._is_in_outage
        if island.found_after_s is not None:
            self._session.found_after_s = min(island.found_after_s, lighthouse.patience_s)
        self._drain_delay = DrainDelay()

    def _require_address(self) -> None:
        if not self._config.urls and not self._config.traits.hub_link:
            raise UserError(
                "transport.urls is empty: start a hub with `torchtitan-diloco hub serve FILE.toml` and give its address "
                '(["http://HOST:PORT"])'
            )

    def connect(self, hello: Hello) -> Link:
        """Open the link to the hub. Override this to move the messages and payloads in another way.

        Args:
            hello: The join request. Its ``run_id`` and ``member`` must identify the sender of every request.
        """
        pace = TokenBucket(self._config.max_bytes_per_s)
        return HubLink(self._config, hello.run_id, hello.member, self._config.streams or STREAMS, pace)

    def join(self, hello: Hello, state: OuterState) -> Joined:
        self._was_member = hello.incarnation.endswith("+")  # "+" marks a rejoin
        self._may_idle = self._has_own_offline_timeout and not hello.finished
        self._has_joined_before = self._may_idle and _has_joined_before(hello, state)
        self._session.activity = None if self._config.traits.hub_files else self.activity
        self._connection.link = self.connect(hello)
        early = self.early_download.hand_over(self._connection.pause) if self.early_download else None
        try:
            self._session.join(hello, state)
        except OtherDefaults:
            self._session.abandon()
            raise
        if early:
            self._states.continue_download(*early)
        del early  # if the download is of no use, the next one needs its memory
        joined = self._states.join(hello, state)
        self._was_member = True
        self._has_peers = hello.num_islands > 1 or len(joined.present) > 1
        if hello.finished:
            logger.info("the hub holds the run's last state; no island needs this one's")
        return joined

    def heal(self, state: OuterState) -> Joined:
        return self._states.heal(state)

    def publish(self, state: OuterState) -> None:
        self._session.hold(state)
        self._connection.mark_alive()

    def progress(self, step: int) -> None:
        self._session.report(step)
        self._drain_delay.stepped()

    def fastest_peer(self, step_s: float) -> Pace | None:
        return self._session.fastest_peer(step_s)

    def reached(self) -> int:
        with contextlib.suppress(Unreachable, RequestError):
            return self._session.admit(self._session.published.slot).step
        return 0

    def offer(self, header: Header, payload: torch.Tensor, outer_step: OuterStep) -> None:
        self._slots.start(Offer(header, payload, outer_step, time.monotonic()))

    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        return self._slots.result(slot, timeout_s)

    def withdraw(self) -> None:
        self._slots.withdraw()

    def waiting(self) -> Waiting | None:
        if (waiting := self._connection.waiting) is None:
            return None
        return waiting.more(self._slots.traffic.progress(waiting.slot) or self._states.progress())

    @property
    def is_rolled_back(self) -> bool:
        return self._connection.rolled_back

    @property
    def requested_scales(self) -> dict[str, float] | None:
        return self._session.requested_scales

    @property
    def is_cut_off(self) -> bool:
        return self._session.is_cut_off

    @property
    def is_prompt(self) -> bool:
        return not (self._config.traits.hub_files or self._session.has_spools)

    def is_stuck(self, waited_s: float) -> bool:
        return self._session.is_stuck(waited_s)

    def outage_of_peers(self) -> Outage:
        return self._session.outage

    @property
    def offline_s(self) -> float:
        """Seconds since the hub last responded."""
        return self._session.offline_s

    @property
    def transfer_s(self) -> float:
        """Seconds so far in which a payload or a state was being transferred."""
        return self._connection.transfer_s

    def reconnect(self) -> None:
        """Replace the link's connections and repeat its open requests, which rejoin the hub if necessary.

        Does not block, and loses no delta. A link without a ``reset`` method stays as it is.
        """
        if reset := getattr(self._connection.link, "reset", None):
            reset()

    @property
    def _outlasts_outages(self) -> bool:
        """Whether ``island.offline_timeout_s`` limits the wait for the hub, instead of ``lighthouse.patience_s``.

        A job that has yet to join cannot train. It waits that long only if its file says so and the address has worked.
        """
        is_address_proven = self._has_joined_before or self._session.has_reached_hub
        return self._was_member or (self._may_idle and is_address_proven)

    def _is_in_outage(self) -> bool:
        # A spool link answers heartbeats itself, so only the age of the hub's latest file shows its outage.
        is_silent = self.is_cut_off or self.offline_s > self._connection.patience_s / 2
        return self._outlasts_outages and is_silent

    def offline_reason(self) -> str:
        if not self._outlasts_outages or not 0 < self.offline_timeout_s < self.offline_s:
            return ""
        return f"no response from {self.address} for {self.offline_s:.0f} s (island.offline_timeout_s)"

    @property
    def address(self) -> str:
        return f"the hub at {self._connection.url}"

    def stop(self) -> None:
        self._connection.stopped.set()

    def leave(self, reason: str) -> str:
        if self._connection.closed.is_set():
            return ""
        following = self._connection.following
        is_awaited_by_peers = self._session.admitted and self._has_peers and not following
        if reason == "drain" and is_awaited_by_peers:
            self._drain_delay.stay()
        # The hub merges a decoupled island's last deltas after it has left, unless their history has ended.
        leaves_deltas = following and reason not in ("done", "rollback")
        submissions = self._slots.submissions(uploaded=True) if leaves_deltas else []
        self._session.leave(reason, submissions)
        return ""

    # ---- slots that the hub schedules ------------------------------------------------------------------------------

    def follow(
        self, state: OuterState, gated: bool, prepare: Callable[[int, torch.Tensor], None]
    ) -> Follower:
        self._connection.following = True
        self.log.may_skip &= not gated
        return Follower(self, state, gated=gated, prepare=prepare)

    def report(self, step: int, step_s: float) -> None:
        self._session.report(step, step_s)

    def submit(self, header: Header, payload: torch.Tensor) -> None:
        self._slots.start(Offer(header, payload, outer_step=None, began=time.monotonic()))

    def uploading(self) -> set[int]:
        return set(self._slots.submissions(uploaded=False))

    def await_uploads(self, since: float, timeout_s: float) -> bool:
        return self._slots.await_uploads(since, timeout_s)

    def receipt(self, number: int) -> Outcome | None:
        return self._slots.receipt(number)

    def resubmit_lost(self) -> None:
        """After a rejoin, submit again what the hub's lost slots had consumed. Raises Unreachable or RequestError."""
        self._slots.resubmit_lost()

    def resubmit_skipped(self, replayed: Replayed) -> None:
        """Submit again what a receipt assigns to a slot that this history has skipped, or has ended without the island."""
        is_taker = self._island in replayed.takers
        slot = replayed.outcome.slot
        stop = slot if is_taker else slot + 1
        self._slots.passed(range(replayed.before.slot, stop))

    def forget(self, number: int) -> None:
        self._slots.forget(number)

    def hold(self, state: OuterState) -> None:
        """Like ``publish``, from a background thread, which says nothing about the training loop's health."""
        self._session.hold(state)

    def reload(self, state: OuterState) -> tuple[Heal, ...]:
        """Download the fragments in which the hub is ahead. Raises Unreachable or RequestError."""
        return self._states.reload(state, can_return=self.can_return)

    def long_poll(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Raises Unreachable or RequestError."""
        return self._connection.ask("POST", path, body, wait_s=POLL_S, wait=int(POLL_S))

    def repeat(self, call: Callable[[], None]) -> None:
        """Call a function again and again in a thread, with retries, until the island leaves."""
        self._slots.repeat(call)

    def check(self) -> None:
        """Raise the error that ended a background thread, if any."""
        self._slots.check()
