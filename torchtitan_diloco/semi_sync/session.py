"""The gateway's session with the run: the outer state, the transport and the compressor. Other ranks have none."""

import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import fields, replace
from functools import partial
from typing import Any

import torch

from torchtitan_diloco.errors import Absent, Resumable, RunEnded, unwritable
from torchtitan_diloco.exchange.activity import Activity
from torchtitan_diloco.exchange.gloo.marker import folder_id
from torchtitan_diloco.exchange.gloo.restart_files import MembershipFile
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.exchange.transport import (
    EndedWithoutHistory,
    Hello,
    Joined,
    LineageSuperseded,
    Transport,
    Waiting,
)
from torchtitan_diloco.observe.reading import NEVER_MERGED
from torchtitan_diloco.observe.summary.folder import IslandLog
from torchtitan_diloco.outer.budget import budgets_of
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.fragments import Fragment, fingerprint
from torchtitan_diloco.outer.history.in_effect import requests_of
from torchtitan_diloco.outer.history.lineage import Fork, fork_between
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.spec import FINGERPRINT, UNFUSED_RDA
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.counters import WorkCounters
from torchtitan_diloco.semi_sync.data.token_account import TokenAccount
from torchtitan_diloco.semi_sync.entry.histories import RollbackRequests, Saved, join_preserving_fork
from torchtitan_diloco.semi_sync.entry.plan import StateChange, find_change
from torchtitan_diloco.semi_sync.guard.deltas import DeltaGuard
from torchtitan_diloco.semi_sync.guard.merge_watch import MergeWatch
from torchtitan_diloco.semi_sync.pending import PendingSync, SyncState
from torchtitan_diloco.store.amendment_requests import ask_again
from torchtitan_diloco.store.events import NOT_JOINED
from torchtitan_diloco.store.rollbacks import record_loss
from torchtitan_diloco.store.tape import has_fused_rda
from torchtitan_diloco.util.runtime import futures, in_background, time

logger = logging.getLogger(__name__)

POLL_S = 0.5
LONG_WAIT_S = 300.0
"""A join that is stopped after this long, as at the walltime, counts as failed."""

Loaded = tuple[Joined, StateChange]


class Session:
    """The island's membership in the run, on the gateway.

    No method is a collective: each returns a value that the outer loop broadcasts or acts on. The methods that block
    run in a background thread (``start``). They may overwrite the outer state, since the training thread only polls
    meanwhile. Each membership has a transport and an incarnation of its own, so peers can ignore an earlier one's messages.

    Attributes:
        outer: None until the state is restored or bootstrapped.
        transport: None while the island is not a member.
        activity: None if the run waits for every result.
        rejoins: How often this process has entered the run again.
        recipients: The islands that took part in the latest committed slot. None if this island has loaded its result.
    """

    def __init__(
        self, setup: Setup, fragments: Sequence[Fragment], wire: Compressor, account: TokenAccount,
        activity: Activity | None = None,
    ) -> None:  # fmt: skip
        self._setup = setup
        self._fragments = fragments
        self._account = account
        self.wire = wire
        self.activity = activity
        self.guard = DeltaGuard(setup.config.guard, setup.trace, len(fragments), setup.judges_loss)
        self.outer: OuterState | None = None
        self.transport: Transport | None = None
        self.restored_standing = 0  # of the checkpoint that this job has loaded
        self.rejoins = -1  # the first join makes it 0
        self.recipients: list[int] | None = None
        self.requests = RollbackRequests(setup.trace.folder)
        self._is_rejoining = False
        self._watch = MergeWatch(setup.trace, setup.drain, account)

    @property
    def state(self) -> OuterState:
        assert self.outer is not None
        return self.outer

    def adopt(self, state: OuterState) -> None:
        self.outer = state

    def restore(
        self, empty: OuterState, description: Mapping[str, Any], tensors: dict[str, torch.Tensor]
    ) -> None:
        """Load the gateway's part of a checkpoint, with ``empty`` as the new outer state. Raises ValueError."""
        self.adopt(empty)
        self.state.restore(description["outer"], tensors)
        self.restored_standing = self.state.standing
        self.recipients = description["own"].get("recipients")
        self.wire.restore(tensors)
        self.guard.restore(description["own"].get("guard"))

    # ---- joining and healing ---------------------------------------------------------------------------------------

    def enter(self, clock: SlotClock, step: int, finished: bool) -> Joined:
        """Become a member through a new transport, and carry out any requested rollback. Blocks."""
        was_member = False
        while True:
            if self.requests.load(self.state):
                # The island offers the rollback's target to the run, as of the target's last slot.
                step = clock.amended(self.state.amendments).due(self.state.slot - 1)
                finished = False
                was_member = self._is_rejoining
            held = self.state.lineage
            try:
                return self._join(
                    clock.amended(self.state.amendments), step, finished=finished, was_member=was_member
                )
            except LineageSuperseded as reason:  # the run has changed its history during the join
                self.disconnect(str(reason))
            # The island may now have to start the run from what it has downloaded.
            if self.state.lineage != held:
                step = clock.amended(self.state.amendments).due(self.state.slot - 1)

    def _join(self, clock: SlotClock, step: int, *, finished: bool, was_member: bool) -> Joined:
        setup = self._setup
        self.transport = setup.make_transport(self.wire.merge)
        self.transport.awake = setup.group.awake
        self.transport.activity = self.activity
        if isinstance(self.transport, HubTransport):
            self.transport.early_download = setup.early_download
        self.rejoins += 1
        if self.rejoins and setup.drain.reason:  # the request to stop went to the previous transport
            self.transport.stop()
        hello = self._hello(clock, step, finished=finished, was_member=was_member)
        began = time.monotonic()
        try:
            joined = self.transport.join(hello, self.state)
        except EndedWithoutHistory as ended:
            self._record_loss(ended.fork)
            raise RunEnded(
                f"this island's work since slot {ended.fork.slot} is not in the final model: {ended}"
            ) from None
        except Resumable as reason:
            has_waited = not setup.drain.reason or time.monotonic() - began > LONG_WAIT_S
            # A hub raises its own alerts about absent sites.
            if has_waited and not finished and not isinstance(self.transport, HubTransport):
                setup.trace.alert(NOT_JOINED, f"its job could not join the run: {reason}")
            raise
        if isinstance(self.transport, HubTransport):
            # The hub decides on the members from now on, so a list from an earlier job over gloo would go stale.
            MembershipFile(setup.trace.folder).clear()
        if hello.lost_checkpoints:
            self._require_latest_model(hello.lost_checkpoints)
        if self.activity:
            self.activity.enter(is_late=joined.late)
        return replace(joined, new_member=True)

    def _hello(self, clock: SlotClock, step: int, *, finished: bool, was_member: bool) -> Hello:
        setup = self._setup
        tape = setup.config.decoupled.replay
        return Hello(
            island=setup.island,
            incarnation=f"{setup.incarnation}{'+' * self.rejoins}",
            started=setup.started,
            run_id=setup.run_id,
            num_islands=setup.config.num_islands,
            settings={
                **setup.settings,
                **({UNFUSED_RDA: True} if tape and not has_fused_rda(tape) else {}),
                FINGERPRINT: fingerprint(self._fragments),
            },
            step=clock.progress(step),
            finished=finished,
            found=setup.config.found,
            clock=clock,
            was_member=was_member,
            pack_record=setup.pack_record,
            folder=setup.trace.folder,
            folder_id=folder_id(setup.trace.folder),
            checkpoints=setup.checkpoints,
            site=setup.site,
            together=setup.starts_together and not self.rejoins,
            lost_checkpoints="" if self.state.slot else setup.lost_checkpoints(),
            restored_standing=self.restored_standing,
            weights_at=setup.weights_at,
            tokens_ahead=setup.tokens_ahead,
            is_rejoining=self._is_rejoining,
            defaults=setup.defaults.as_begun() if self.rejoins else setup.defaults,
        )

    def _require_latest_model(self, error: str) -> None:
        """Raise Absent unless the hub's state has every slot that this island saw before it lost its checkpoints."""
        trace = self._setup.trace
        assert trace.folder is not None
        seen = IslandLog(trace.folder, trace.island).update().summary
        if (self.state.generation, self.state.slot) <= (max(seen.rollbacks, default=0), seen.last_slot):
            raise Absent(error)
        trace.alert(
            "checkpoint",
            "its checkpoints are gone, so it continues from the hub's model with a new optimizer state",
        )

    def heal(self, clock: SlotClock, step: int) -> Joined:
        """Download the newest state, or enter again if the run has abandoned this island's history. Blocks."""
        assert self.transport is not None
        reason = "the run is rolled back"
        try:
            if not self.must_rejoin():
                return self.transport.heal(self.state)
        except LineageSuperseded as error:
            reason = str(error)
        return self.rejoin(reason, partial(self.enter, clock, step, finished=False))

    def must_rejoin(self) -> bool:
        """Return whether a rollback has ended this island's membership, or is requested here."""
        return self._is_rejoining or self._is_rolled_back()

    def _is_rolled_back(self) -> bool:
        is_reported = isinstance(self.transport, Transport) and self.transport.is_rolled_back
        return is_reported or self.requests.is_pending(self.state)

    def rejoin(self, reason: str, enter: Callable[[], Joined]) -> Joined:
        """Leave, and ``enter`` as a new member. Blocks.

        If that is interrupted, the outer state stays as it was: a checkpoint must not pair a rolled-back one with the
        discarded weights.
        """
        outer = self.state
        before = self.state.copy()
        self._is_rejoining = True
        self.disconnect(reason)
        try:
            joined = enter()
        except Resumable:
            # In place, because other objects refer to this state.
            for field in fields(outer):
                setattr(outer, field.name, getattr(before, field.name))
            raise
        self._is_rejoining = False
        return joined

    def disconnect(self, reason: str) -> None:
        """Give up a membership before joining again."""
        logger.warning("this island joins the run again: %s", reason)
        if self.transport is not None:
            self.transport.leave("rollback" if self._is_rolled_back() else "drain")

    def start[T](self, call: Callable[..., T], *arguments: Any) -> Callable[[], T | None]:
        """Make a blocking call in the background, and return a function that polls it."""
        future = in_background(call, *arguments)
        return lambda: future.result() if futures.wait([future], timeout=POLL_S).done else None

    def start_loading(
        self,
        enter: Callable[[int], Joined],
        step: int,
        checkpoint: Callable[[], Saved],
        sent: Mapping[int, PendingSync],
        restart_all: bool,
    ) -> Callable[[], Loaded | None]:
        """Start a join or heal, and return a function that polls for its effect on the outer state.

        If the island's history has diverged from the run's, its ``checkpoint`` is saved first.
        """
        outer = self.state
        before = self.state.describe()
        # The island may be about to lose the steps that it has trained ahead, so no peer must skip to them.
        outage = self.activity.suspend_outage() if self.activity else None
        poll_join = self.start(join_preserving_fork, enter, step, outer, checkpoint, self._setup.trace)

        def poll() -> Loaded | None:
            if (joined := poll_join()) is None:
                return None
            if fork := fork_between(before, outer.describe()):
                self._abandon(fork)
                # The user was told that the run has adopted these.
                lost = agreed_in(before)
                folder = self._setup.trace.folder
                ask_again(folder, requests_of(lost), outer.amendments, [budgets_of(lost)], outer.generation)
            # A member still gets the outcomes of its open slots. A new member gets none of its earlier ones.
            missed = math.inf if joined.new_member else outer.slot
            # Peers may still commit a killed predecessor's delta, which has the samples of this island's later steps.
            foreign = [] if joined.new_member else self._account.recall(outer, self._may_have_sent)
            counted = self._account.reconcile(outer, joined.receipts, missed)
            own = {index: flight for index, flight in sent.items() if flight.slot not in foreign}
            change = find_change(outer, before, own, restart_all, counted)
            if self.activity and outage and not change.replaced:
                self.activity.outage = outage
            return joined, change

        return poll

    def _may_have_sent(self, slot: int) -> bool:
        return self.transport is None or self.transport.may_have_sent(slot)

    def _abandon(self, fork: Fork) -> None:
        """Record that the island's commits after ``fork`` are not part of the run."""
        self._account.abandon(fork.versions)
        if self._setup.ledger:
            self._setup.ledger.fork(fork.slot)

    def _record_loss(self, fork: Fork) -> None:
        """Like ``_abandon``, without a state to load. The ledger stays, since the winner's site may yet lose its model."""
        self._account.abandon(fork.versions)
        self._account.open([self._account.pending(each.index) for each in self._fragments])
        if folder := self._setup.trace.folder:
            try:
                record_loss(folder, self.state.describe(), fork)
            except OSError as error:
                logger.warning("%s", unwritable(folder, error))

    def discard(
        self, change: StateChange, sent: Mapping[int, PendingSync], flights: Iterable[PendingSync]
    ) -> None:
        """Drop the error feedback of the fragments and ``flights`` that a loaded state has replaced.

        SparseLoCo's residual holds most of the island's progress, so it survives a heal that fetches an overdue result.
        Other settings reset it, as their recorded runs did. So does a withdrawn slot, whose new residual is gone.
        """
        codec = self._setup.config.codec
        is_sparse = codec.wire == "topk_2bit" or codec.error_decay != 1
        for index in change.changed:
            if is_sparse and index in change.late and sent[index].state is not SyncState.WITHDRAWN:
                slot = sent[index].slot
                self.wire.settle(index, slot, committed=False, counted=slot in change.counted)
                self.wire.merge.reset(index)
            else:
                self.wire.reset(index)
        for flight in flights:
            self.abandon(flight)
        self.state.storage.release()  # a heal needs more buffers at once than a slot

    def abandon(self, flight: PendingSync) -> None:
        """Drop a pending sync's candidate residuals, if it still has any."""
        self.wire.settle(flight.fragment, flight.slot, committed=False, counted=False)

    # ---- membership ------------------------------------------------------------------------------------------------

    def header(self, index: int, slot: int, counters: WorkCounters, **more: Any) -> Header:
        """Describe a delta from the fragment's anchor. ``more`` are the remaining fields, and may override the others."""
        state = self.state.states[index]
        known: dict[str, Any] = {
            "version": state.version,
            "digest": state.digest,
            "lineage": state.lineage,
            "tokens_total": state.tokens,
            "steps": counters.steps[index],
            "tokens": counters.tokens[index],
            "generation": self.state.generation,
        }
        return Header(island=self._setup.island, slot=slot, fragment=index, **known | more)

    def drain_if_offline(self) -> None:
        if isinstance(self.transport, Transport) and (reason := self.transport.offline_reason()):
            self._setup.drain.request(reason, NEVER_MERGED)  # a restart in the same job would not help

    def before_step(self, interval: int) -> None:
        """Recover if the island's work is not being merged. ``interval`` is the number of inner steps per sync."""
        self.drain_if_offline()
        if isinstance(self.transport, HubTransport):
            self._watch.before_step(self.transport, interval)

    def during_wait(self, is_joining: bool) -> AbstractContextManager[None]:
        """Like ``before_step``, around each poll of a wait."""
        self.drain_if_offline()
        if isinstance(self.transport, HubTransport):
            self._watch.follow(self.state.slot)
            return self._watch.during_wait(self.transport, is_joining)
        return nullcontext()

    def waiting(self) -> Waiting | None:
        return self.transport.waiting() if self.transport else None

    def stop_waiting(self) -> None:
        if self.transport:
            self.transport.stop()

    def leave(self, reason: str) -> None:
        if self._setup.early_download:
            self._setup.early_download.stop()
        if self.transport is not None:
            if ends := self.transport.leave(reason):
                logger.warning("%s", ends)
                self._setup.trace.event("error", kind="fork", message=ends)
            self._setup.trace.event("leave", reason=reason)
            self.transport = None
