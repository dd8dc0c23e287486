"""Bring an island's outer state up to date from the hub, by download or from the result log."""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, fields, replace
from functools import partial
from typing import Any

import torch

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.heal import StateDownloader
from torchtitan_diloco.exchange.hub_client.connection import Connection
from torchtitan_diloco.exchange.hub_client.http import STREAMS, HubLink
from torchtitan_diloco.exchange.hub_client.session import RETRY_S, SLOWEST_RETRY_S, Session
from torchtitan_diloco.exchange.transport import (
    Heal,
    Hello,
    Joined,
    LineageSuperseded,
    Merge,
    Outcome,
    Waiting,
)
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import SlotRecord, state_key
from torchtitan_diloco.net.hub_protocol import Admitted, Leave, PollLog, StateOffer
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history.rollback import generation_of, standing
from torchtitan_diloco.outer.outcome import SlotResult
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import OuterState, StateStorage
from torchtitan_diloco.util.durations import UsualDuration
from torchtitan_diloco.util.runtime import report_only, start_thread, threading, time

logger = logging.getLogger(__name__)

TIMED_RESULTS = 3
"""Results that are timed before the log is compared with the state. The first may compile the outer step."""
LEAST_SAVING_S = 60.0
"""The state must save this much time, because only the log tells the island's events and ledger of every slot."""

HUB_SOURCE = -1
"""Source id of the hub in heal events."""
LOST_COMMITS = "the hub has lost commits that this island holds"
POLL_S = 0.05  # while the join waits for the early download to stop

LogEntries = Sequence[Mapping[str, Any]]


@dataclass(frozen=True, slots=True)
class Replayed:
    """A replayed slot, with the outer state before and after it. It holds no tensors, so many can be queued."""

    outcome: Outcome
    takers: tuple[int, ...]
    before: OuterState
    after: OuterState


class LogReader:
    """Brings an outer state up to date by replaying the hub's result log.

    ``get`` fetches the missing ranges of a path, so an interrupted download resumes.

    One thread of rank 0 uses it at a time: that of a join or heal, or the follower's. A result changes a state only if
    its outer step gives the hub's digest.
    """

    def __init__(self, merge: Merge, get: Callable[[str, Upload], None]) -> None:
        self._merge = merge
        self._get = get
        self._partial: dict[str, Upload] = {}
        self._progress: dict[str, tuple[OuterState, list[Replayed]]] = {}  # of an interrupted catch-up
        self.may_skip = True
        """Whether the state may replace results that the log still holds."""
        self._has_taken_state = False  # and has not been level with the hub since
        self._timed = 0
        # Both are per byte of a result.
        self._download = UsualDuration()
        self._outer_step = UsualDuration()

    def took_state(self) -> None:
        """Prefer the log until the island is level, or each download's backlog could cause the next download."""
        self._has_taken_state = True

    def polled(self, state: OuterState, entries: LogEntries | None) -> None:
        """Note the hub's whole reply to a request for the log. One sync interval of entries counts as level."""
        if entries is not None and len(entries) <= len(state.states):
            self._has_taken_state = False

    def is_slower(self, state: OuterState, entries: LogEntries) -> bool:
        """Whether to download the state instead of replaying ``entries``, judging by the latest results.

        The hub has compared the bytes. But each result also takes an outer step, which can outlast its download.
        """
        may_skip = self.may_skip and not self._has_taken_state
        if not may_skip or self._timed < TIMED_RESULTS or len(entries) <= len(state.states):
            return False
        log_bytes = sum(int(entry["record"].get("nbytes", 0)) for entry in entries)
        log_s = log_bytes * (self._download.seconds + self._outer_step.seconds)
        # A fragment has no momentum before its first result.
        tensors = 1 + max(len(held.buffers()) for held in state.states)
        state_bytes = tensors * torch.float32.itemsize * sum(state.sizes)
        return log_s > state_bytes * self._download.seconds + LEAST_SAVING_S

    def catch_up(
        self, state: OuterState, target: str, request: Callable[[str], LogEntries | None]
    ) -> list[Replayed]:
        """Bring ``state`` to the state named ``target``, or leave it unchanged. Return the replayed slots.

        ``request`` fetches the entries after a state. If it or a download raises, the next call continues the replay.
        """
        start = state_key(state.describe())
        if start == target:
            return []
        head, done = self._progress.get(start) or (state.copy(), [])
        self._progress = {start: (head, done)}
        entries = request(state_key(head.describe())) or ()
        for i, entry in enumerate(entries):
            if done:  # as during a slot, only one fragment is in memory twice
                replaced = done[-1].outcome.slot % len(state.states)
                state.storage.offload(state.states[replaced])
            if self.is_slower(head, entries[i:]) or (replayed := self.apply(head, entry)) is None:
                break
            done.append(replayed)
        self._progress = {}
        if state_key(head.describe()) != target:
            return []
        state.states = head.states
        state.slot = head.slot
        state.positions = head.positions
        state.members = head.members
        state.leases = head.leases
        return done

    def apply(self, state: OuterState, entry: Mapping[str, Any]) -> Replayed | None:
        """Advance ``state`` by one entry. Return None, changing nothing, if the result differs from the hub's."""
        began = time.monotonic()
        record = SlotRecord.from_json(entry["record"])
        fragment = record.slot % len(state.states)
        advance = None
        if record.status == "committed":
            result = self._partial.get(record.digest)
            if result is None:
                buffer = state.storage.new_payload(fragment, record.slot, record.nbytes)
                result = Upload(record.nbytes, buffer)
            self._partial = {record.digest: result}
            self._get(entry["at"], result)
            downloaded = time.monotonic()
            self._partial = {}
            merged = self._merge.decode(fragment, result.data)
            merged = merged.weighted(record.weights, record.discounts, is_carried=record.is_carried)
            advance = state.outer_step(fragment, record.slot)(merged)
            if f"{advance.digest} {advance.merged}" != record.digest:
                return None
            self._download.add((downloaded - began) / record.nbytes)
            self._outer_step.add((time.monotonic() - downloaded) / record.nbytes)
            self._timed += 1
        common = {field.name: getattr(record, field.name) for field in fields(SlotResult)}
        outcome = Outcome(**common, bytes_received=record.nbytes, exchange_s=time.monotonic() - began)
        before = _without_tensors(state)
        replace(outcome, advance=advance).apply(state, fragment)
        return Replayed(outcome, record.takers, before, _without_tensors(state))


def _without_tensors(state: OuterState) -> OuterState:
    empty = torch.empty(0)
    return replace(
        state.copy(), states=[replace(s, anchor=empty, momentum=None, extra={}) for s in state.states]
    )


@dataclass(frozen=True, slots=True)
class DownloadedState:
    """Result of a state download. ``settled``: it includes all slots in which this island does not participate."""

    joined: Joined
    settled: bool
    key: str = ""  # ``state_key`` of the hub's state
    slot: int = 0  # its next slot


def _have_one_initial_budget(state: OuterState, offered: StateOffer) -> bool:
    """Pretrained weights take their budget from the island's file, which neither their key nor the log shows."""
    mine = {each.id for each in state.amendments if not each.slot}
    return mine == {each.id for each in agreed_in(offered.state) if not each.slot}


class StateTransfer:
    """Downloads the hub's state. An interrupted download resumes.

    One thread of rank 0 uses it at a time: that of a join or heal, or the follower's. Each new state is published at
    once, so that heartbeats let the hub release the results before it.

    Args:
        passes: Limits the catch-up passes for slots committed during a joiner's download.
    """

    def __init__(self, connection: Connection, session: Session, merge: Merge, passes: int) -> None:
        self._connection = connection
        self._session = session
        self._passes = passes
        self._downloader = StateDownloader()
        self._offered: StateOffer | None = None  # the snapshot of an interrupted download
        self.log = LogReader(merge, connection.get)
        self.log.may_skip = passes > 1  # a spool has delivered the results before they are read
        self.replayed: list[Replayed] = []
        self._replayed_bytes = 0  # not reported yet

    def continue_download(self, offer: StateOffer, downloader: StateDownloader) -> None:
        """Have ``join`` finish a download that began before the handshake, if the hub's log leads on from that state.

        The log does not if the run has been rolled back or overtaken since.
        """
        request = partial(self._request_log, state_key(offer.state))
        if self._session.retry(request, self._connection.deadline()) is not None:
            self._offered = offer
            self._downloader = downloader

    def join(self, hello: Hello, state: OuterState) -> Joined:
        """Catch up with the run, and have the island admitted."""
        self._clock = hello.clock
        retry = self._session.retry
        deadline = self._connection.deadline()
        download = partial(self._download, state, joining=True)

        def admit() -> Admitted:
            return self._session.admit(state.slot, warming=True)

        # Catch up before the admission, so that the others train on during the long download.
        passes: list[DownloadedState] = []
        while len(passes) < self._passes and (not passes or passes[-1].joined.heals):
            passes.append(retry(download, deadline))
        admitted = retry(admit, deadline)
        # Peers wait for this island from now on. Slots in progress without it finish before its first offer.
        # A replay must apply every result at its recorded step.
        while self._passes > 1 and not hello.settings.get("semi_sync.decoupled.replay"):
            passes.append(retry(download, deadline))
            if passes[-1].settled:
                admitted = retry(admit, deadline)  # the others have trained on
                break
            self._connection.waiting = Waiting(
                "the others", time.time(), "a slot began before this island came"
            )
            self._connection.pause(RETRY_S)
        self._done()
        heals = tuple(heal for each in passes for heal in each.joined.heals)
        joined = replace(passes[-1].joined, step=admitted.step, heals=heals, late=admitted.late)
        return replace(joined, heals=(joined.as_one_heal(),)) if heals else joined

    def heal(self, state: OuterState) -> Joined:
        """Catch up as a member. Raises LineageSuperseded if the hub is past commits that only the island holds."""
        deadline = self._connection.deadline()
        downloaded = self._session.retry(lambda: self._download(state, joining=False), deadline)
        if state.slot == downloaded.slot and state_key(state.describe()) != downloaded.key:
            raise LineageSuperseded(LOST_COMMITS)
        self._session.retry(lambda: self._session.admit(state.slot), deadline)
        self._done()
        return downloaded.joined

    def reload(self, state: OuterState, can_return: bool = True) -> tuple[Heal, ...]:
        """Catch up in the background. ``can_return`` means that this incarnation may leave and join again."""
        downloaded = self._download(state, joining=False)
        self._done()
        if state_key(state.describe()) != downloaded.key:
            # The hub lost commits that this island holds. It adopts a longer history only from a joiner.
            if not can_return:
                raise LineageSuperseded(LOST_COMMITS)
            self._connection.ask("POST", "/leave", Leave("rejoining with a longer history").to_json())
            self._connection.pause(SLOWEST_RETRY_S)
        return downloaded.joined.heals

    def _download(self, state: OuterState, joining: bool) -> DownloadedState:
        """Copy the hub's state into ``state``; a member needs only the newer fragments."""
        began = time.monotonic()
        self._connection.waiting = Waiting(
            f"the hub at {self._connection.url}", time.time(), "its state", is_download=True
        )
        is_resumed = self._offered is not None
        offered = self._offered or StateOffer.from_json(self._connection.ask("GET", "/state"))
        self._offered = None

        def get(name: str, into: Upload) -> None:
            self._connection.get(offered.path_of(name), into)

        last_progress = self._connection.last_progress
        try:
            # The log comes first, because a missed slot then costs one encoded result instead of a fragment's state.
            may_replay = offered.log and _have_one_initial_budget(state, offered)
            received = self._replay(state, state_key(offered.state), joining=joining) if may_replay else 0
            if state.describe() != offered.state:
                received += self._downloader.take(state, offered.to_json(), get, joining, self._clock)
                self.log.took_state()
        except ValueError as error:
            self._connection.last_progress = (
                last_progress  # a corrupt state is discarded, so it is no progress
            )
            raise Unreachable(f"the hub's state arrived damaged: {error}") from error
        except Unreachable:
            has_begun = is_resumed or self._connection.last_progress > last_progress
            if offered.log and self._passes > 1 and has_begun:
                self._offered = offered  # finish this snapshot instead of starting on a newer one
            raise
        self._publish(state)
        heal = Heal(HUB_SOURCE, received, time.monotonic() - began, max(s.version for s in state.states))
        heals = (heal,) if received else ()
        joined = Joined(offered.step, heals, tuple(offered.present), receipts=offered.receipts)
        return DownloadedState(joined, offered.settled, state_key(offered.state), offered.state["slot"])

    def _replay(self, state: OuterState, target: str, joining: bool) -> int:
        """Bring ``state`` to the one named ``target`` if the result log is the quicker way. Return the bytes."""

        def request(start: str) -> LogEntries | None:
            entries = self._request_log(start, target)
            self.log.polled(state, entries)
            return entries

        if not joining:
            return sum(each.outcome.bytes_received for each in self.log.catch_up(state, target, request))
        # An interrupted join saves nothing, so it can advance in place, without keeping the old state.
        state.storage.before_replace(state.describe())
        start = state_key(state.describe())
        entries = () if start == target else request(start) or ()
        for i, entry in enumerate(entries):
            if self.log.is_slower(state, entries[i:]) or (replayed := self.log.apply(state, entry)) is None:
                break
            self.replayed.append(replayed)
            self._replayed_bytes += replayed.outcome.bytes_received
            self._publish(state)
        received = self._replayed_bytes
        self._replayed_bytes = 0
        return received

    def _request_log(self, start: str, end: str = "") -> LogEntries | None:
        """Return the log's entries between two states, or None if the island has to download the later state."""
        reply = self._connection.ask("POST", "/log", PollLog(start, end).to_json(), wait=0)
        entries: LogEntries | None = reply["entries"]
        return entries

    def progress(self) -> str:
        return self._downloader.progress()

    def _publish(self, state: OuterState) -> None:
        self._session.hold(state)
        self._connection.mark_alive()

    def _done(self) -> None:
        self._downloader.done()
        self._connection.waiting = None


class EarlyDownload:
    """Downloads the hub's state while a job is still loading its checkpoint.

    The job cannot join yet, because a join may bootstrap or amend the run, and the checkpoint may turn out to be damaged.
    So this download only reads, and the join decides whether its tensors are of use. The join also reports any failure.

    It runs on rank 0, in a thread and over connections of its own. Meanwhile, the checkpoint's outer state is mapped from
    its files, so that the two states do not both take memory. ``_lock`` guards ``_offer`` and ``_loaded``.

    Args:
        member: The island and the incarnation that will join.
        sizes: The number of elements of each fragment.
    """

    def __init__(
        self,
        config: TransportConfig,
        run_id: str,
        member: Member,
        sizes: Sequence[int],
        storage: StateStorage,
    ) -> None:
        self._link_arguments = config, run_id, member, config.streams or STREAMS, TokenBucket(0)
        self._sizes = sizes
        self._storage = storage
        self._lock = threading.Lock()
        self._is_stopped = False
        self._thread: threading.Thread | None = None
        self._offer: StateOffer | None = None
        self._downloader = StateDownloader()
        self._loaded: dict[str, torch.Tensor] = {}  # of the checkpoint, and still in memory

    def start(self, saved: Mapping[str, Any]) -> None:
        """Begin, given the description of the checkpoint's outer state. Only the first call counts."""
        if self._thread is None:
            self._thread = start_thread("early-download", self._run, saved, on_failure=self._report)

    def loaded(self, name: str, tensor: torch.Tensor) -> None:
        """Note a tensor that has been read from the checkpoint."""
        with self._lock:
            self._loaded[name] = tensor
            self._free_memory()

    def stop(self) -> None:
        """End the download after the chunks that are under way. Does not wait for them."""
        with self._lock:
            self._is_stopped = True
            self._loaded = {}

    def hand_over(self, pause: Callable[[float], None]) -> tuple[StateOffer, StateDownloader] | None:
        """Stop, and return the hub's offer with what has arrived of it, once. ``pause`` may raise to end the wait."""
        self.stop()
        offer = self._offer
        if offer is None or self._thread is None:  # a hub that has not answered must not delay the join
            return None
        while self._thread.is_alive():
            pause(POLL_S)
        downloader = self._downloader
        self._offer = None
        self._downloader = StateDownloader()
        return offer, downloader

    def _run(self, saved: Mapping[str, Any]) -> None:
        try:
            with closing(HubLink(*self._link_arguments)) as link:
                self._download(link, saved)
        except (Unreachable, RequestError, Resumable, UserError, ValueError) as error:
            logger.debug("the early download ends: %s", error)

    def _report(self, error: BaseException) -> None:
        if not self._is_stopped:  # afterwards, the other gateways may exit during a chunk
            report_only(error)

    def _download(self, link: HubLink, saved: Mapping[str, Any]) -> None:
        reply = link.ask("POST", "/snapshot", PollLog(state_key(saved)).to_json())
        offer = StateOffer.from_json(reply) if reply else None
        if offer is None or not self._accept(offer, saved):
            return
        logger.info("downloading the run's state of slot %d while the checkpoint loads", offer.state["slot"])

        def get(name: str, into: Upload) -> None:
            link.get(offer.path_of(name), into, self._raise_if_stopped)

        self._downloader.prefetch(reply, self._sizes, self._storage, get)

    def _accept(self, offer: StateOffer, saved: Mapping[str, Any]) -> bool:
        """Return whether to download. A hub that is behind the checkpoint will take the island's state instead."""
        theirs = standing(generation_of(offer.state), offer.state["slot"])
        mine = standing(generation_of(saved), saved["slot"])
        with self._lock:
            if self._is_stopped or theirs <= mine:
                return False
            self._offer = offer
            self._free_memory()
        return True

    def _free_memory(self) -> None:
        if self._offer is not None:
            self._storage.offload_tensors(
                self._loaded[name] for name in self._loaded.keys() & self._offer.tensors
            )
            self._loaded = {}

    def _raise_if_stopped(self, nbytes: int) -> None:
        if self._is_stopped:
            raise Resumable("the early download has been stopped")
