"""Bring an island's outer state up to date from the hub, by download or from the result log."""

from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torchtitan_diloco.exchange.heal import StateDownloader
from torchtitan_diloco.exchange.hub_client.catch_up import LogReader, Replayed
from torchtitan_diloco.exchange.hub_client.connection import Connection
from torchtitan_diloco.exchange.hub_client.session import RETRY_S, SLOWEST_RETRY_S, Session
from torchtitan_diloco.exchange.transport import Heal, Hello, Joined, LineageSuperseded, Merge, Waiting
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.hub_protocol import Admitted, Leave, PollLog, StateOffer
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.state_key import state_key
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.runtime import time

HUB_SOURCE = -1
"""Source id of the hub in heal events."""
LOST_COMMITS = "the hub has lost commits that this island holds"


@dataclass(frozen=True, slots=True)
class DownloadedState:
    """Result of a state download. ``settled``: it includes all slots in which this island does not participate."""

    joined: Joined
    settled: bool
    key: str = ""  # ``state_key`` of the hub's state
    slot: int = 0  # its next slot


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
            self._connection.show(Waiting("the others", time.time(), "a slot began before this island came"))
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
        self._connection.show(
            Waiting(f"the hub at {self._connection.url}", time.time(), "its state", is_download=True)
        )
        is_resumed = self._offered is not None
        offered = self._offered or StateOffer.from_json(self._connection.ask("GET", "/state"))
        self._offered = None

        def get(name: str, into: Upload) -> None:
            self._connection.get(offered.path_of(name), into)

        last_progress = self._connection.last_progress
        try:
            # The log comes first, because a missed slot then costs one encoded result instead of a fragment's state.
            received = self._replay(state, state_key(offered.state), joining=joining) if offered.log else 0
            if state.describe() != offered.state:
                received += self._downloader.take(state, offered.to_json(), get, joining, self._clock)
                self.log.took_state()
        except ValueError as error:
            self._connection.set_progress(last_progress)  # a corrupt state is discarded, so it is no progress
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

        def request(start: str) -> Any:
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

    def _request_log(self, start: str, end: str = "") -> Any:
        """Return the log's entries between two states, or None if the island has to download the later state."""
        return self._connection.ask("POST", "/log", PollLog(start, end).to_json(), wait=0)["entries"]

    def progress(self) -> str:
        return self._downloader.progress()

    def _publish(self, state: OuterState) -> None:
        self._session.hold(state)
        self._connection.mark_alive()

    def _done(self) -> None:
        self._downloader.done()
        self._connection.show(None)
