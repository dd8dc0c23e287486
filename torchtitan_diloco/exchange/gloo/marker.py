"""Write an island's marks at the Lighthouse, and read those of its run. ``net.marks`` explains what they are."""

import logging
import os
import secrets
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.gloo.membership import Membership
from torchtitan_diloco.exchange.gloo.peers import Peer
from torchtitan_diloco.exchange.gloo.primary import PrimaryComponent
from torchtitan_diloco.exchange.gloo.restart_files import MembershipFile
from torchtitan_diloco.exchange.transport import Hello
from torchtitan_diloco.net.lighthouse_page import replica_ids
from torchtitan_diloco.net.mark_ids import marks_of_run, name_digest, spell, unproven_marks
from torchtitan_diloco.net.mark_status import (
    finished_islands,
    latest_marks,
    marks_of_origin,
    override_since,
    standing_end,
    with_news,
)
from torchtitan_diloco.net.marks import MARK_EVERY_S, TICK_S, Mark
from torchtitan_diloco.observe.chain_record import is_chain_stopped
from torchtitan_diloco.outer.budget import Budgets, budgets_of, highest_budget
from torchtitan_diloco.outer.history.in_effect import requests_of
from torchtitan_diloco.outer.history.lineage import (
    EARLIEST_ORIGIN,
    UNKNOWN_ORIGIN,
    Origin,
    Takeover,
    is_replaced,
)
from torchtitan_diloco.outer.history.rollback import Rollback, united, unpack
from torchtitan_diloco.outer.history.stages import latest_stages
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.store.rollbacks import News, read_news, store_news
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

_HOST = "host "
"""Begins a place that names a machine instead of a cluster."""


class Marker:
    """Describes the island's state to the islands that come later. It lives on rank 0.

    The quorum thread calls ``on_view``, and the thread that joins or trains calls the rest. A mark that fails is not an
    error, because the saved membership keeps the run safe without it.

    Attributes:
        origin, is_new, length: Those of the latest state that ``hold`` was given.
        is_ending: Whether ``mark_ending`` has succeeded.
        knows_own_model, knows_other_model: Whether the last ``read`` has shown a model of this name under the island's
            token, and under another or none.
        news: What ``read`` has shown in this job or an earlier one.
    """

    def __init__(self, hello: Hello, membership: Membership, primary: PrimaryComponent) -> None:
        self._hello = hello
        self._membership = membership
        self._primary = primary
        self._name = name_digest(hello.run_id)
        # A launcher starts all islands with a new Lighthouse, so they need marks only to bootstrap without each other.
        self._is_needed = not hello.finished and not (hello.together and hello.found == "wait_all")
        self.origin: Origin | None = None
        self.is_new = True
        self.length = 0
        self.is_ending = False
        self.knows_own_model = False
        self.knows_other_model = False
        self.news = read_news(hello.folder)
        self._has_joined = False
        self._rollbacks: tuple[Rollback, ...] = ()
        self._place = place_of(hello.folder)
        self._was_member = hello.island in primary.saved.islands
        self._requests: dict[str, dict[str, Any]] = {}
        self._budgets: Budgets = ()
        self._stages: dict[str, int] = {}
        self._tokens = 0
        self._takeovers: tuple[Takeover, ...] = ()
        self._fragments = 1
        self._since = 0.0
        self._has_no_data = False
        self._marked = Mark(hello.island)
        self._restarts = 0  # ``Membership.restarts`` at that mark
        self._next_mark = 0.0
        self._latest_sent = 0.0  # among the marks that it has read or sent

    def hold(self, state: OuterState) -> None:
        """Follow the state that the island continues from."""
        self.origin = state.origin
        self.is_new = not state.turn
        self._requests = requests_of(state.amendments)
        self._budgets = budgets_of(state.amendments)
        self._stages = latest_stages(state.amendments)
        self._tokens = state.merged_tokens
        self._rollbacks = state.rollbacks
        self._takeovers = state.takeovers
        self._fragments = len(state.states)
        if clock := self._hello.clock:
            budget = clock.budget
            self.length = max(budget.tokens, highest_budget(state.amendments)) if budget else clock.steps

    def reach(self) -> int:
        """Return what the island would add to a standing in half of the rest of its job."""
        return self._fragments * self._hello.tokens_ahead() // 2

    def read(self) -> list[Mark]:
        """Return the marks of all runs of this name and token, oldest first, and store their ``news``. Raises Resumable."""
        marks = self._fetch()
        if self.is_new:  # the run that an earlier job has heard of may have been repeated since
            self._store(News())
        elif not self._has_joined:  # a member learns from its peers
            began = (self.origin or UNKNOWN_ORIGIN).began
            self._store(with_news(self.news, marks, self._hello.island, began, self._primary.standing))
        return marks

    def note_join(self) -> None:
        """Record that the island has the run's latest model."""
        self._has_joined = True
        self._store(replace(self.news, has_missed_end=False))

    def _store(self, news: News) -> None:
        self.news = news
        store_news(self._hello.folder, news)

    def _fetch(self) -> list[Mark]:
        replicas = replica_ids(self._membership.link.address)
        key = self._membership.key
        marks = marks_of_run(replicas, self._hello.run_id, key)
        unproven = unproven_marks(replicas, self._hello.run_id, key)
        self.knows_own_model = any(not mark.is_empty for mark in marks)
        knew_other_model = self.knows_other_model
        self.knows_other_model = any(not mark.is_empty for mark in unproven)
        if self.knows_other_model and not knew_other_model:
            logger.warning(
                "ignoring marks at the Lighthouse that are not signed with this island's token; if the Lighthouse has "
                "been running since before an upgrade, restart it with this release"
            )
        self._latest_sent = max([self._latest_sent, *(mark.sent for mark in marks)])
        return marks

    def of_own_run(self) -> list[Mark]:
        """Return the marks of the island's run, or none if they cannot be read."""
        with suppress(Resumable):
            return marks_of_origin(self.read(), self.origin.began if self.origin else 0)
        return []

    @property
    def _generation(self) -> int:
        return unpack(self._primary.standing)[0]

    def check_place(self) -> None:
        """Raise UserError if the island's model is at another place. Peers would take this job for a purged site."""
        if self._is_needed:
            self.require_own_place(self.of_own_run())

    def require_own_place(self, marks: list[Mark]) -> None:
        """Like ``check_place``, with marks that have been read."""
        require_own_place(self._describe(), marks, self._primary.file, was_member=self._was_member)

    def shows_repetition(self) -> bool:
        """Return whether the island's run has been started again under its name."""
        with suppress(Resumable):  # marks that cannot be read show nothing
            replaces = max((mark.replaces for mark in self.read()), default=0)
            return is_replaced((self.origin or EARLIEST_ORIGIN).began, self._generation, replaces)
        return False

    def shows_rollback(self) -> bool:
        """Return whether the run has a later generation than this island's."""
        # Before release 1.0, a mark showed a rollback only by its generation.
        marks = latest_marks(self.of_own_run()).values()
        generations = [mark.generation for mark in marks] + [each.generation for each in self.news.rollbacks]
        return max(generations, default=0) > self._generation

    def finished_islands(self, standing: int = 0) -> list[int]:
        """Return the islands that have told the Lighthouse that they have finished this run, at its present length.

        An end with less than ``standing`` does not count.
        """
        marks = self.of_own_run()
        end = standing_end(marks)
        is_this_end = end and end.length >= self.length and end.generation == self._generation
        return finished_islands(marks) if end and is_this_end and end.standing >= standing else []

    def on_view(self, peers: list[Peer]) -> None:
        """Mark a running island's progress. Right after a quorum, a mark cannot delay the eviction of a dead peer."""
        me = self._hello.island
        self._since = self._since or time.time()
        mark = self._describe(self._since)
        # Only one of the running islands marks each step forward, so that they keep a majority of the replicas.
        is_lowest = not any(p.phase == "ready" and p.island < me for p in peers)
        is_due = is_lowest and time.monotonic() > self._next_mark and mark != self._marked
        has_news = _outline(mark) != _outline(self._marked) or self._restarts != self._membership.restarts
        if self._is_needed and (is_due or has_news):
            self._send(mark)

    def mark_repetition(self, state: OuterState) -> None:
        """Mark at once that ``state`` starts the run again, so that a crash before the next view does not undo that."""
        self.hold(state)
        self._since = self._since or time.time()
        if self._is_needed:
            self._send(self._describe(self._since))

    def mark_ending(self) -> bool:
        """Mark that the island has spent the token budget, and return whether the Lighthouse knows that."""
        if self._is_needed and not self.is_ending:
            mark = replace(self._describe(self._since), is_ending=True)
            self.is_ending = self._membership.link.lost_since is None and self._send(mark)
        return self.is_ending or not self._is_needed

    def mark_end_of_data(self) -> None:
        """Mark that the island trains no more, so that no other island without data waits for it."""
        self._has_no_data = True
        self._since = self._since or time.time()
        if self._membership.link.lost_since is None:
            self._send(self._describe(self._since))

    def mark_wait(self, fallback: int | None = None) -> Mark:
        """Mark what a waiting island holds, and return that mark."""
        mark = Mark(self._hello.island, place=self._place)
        if not self.is_new:
            mark = replace(self._describe(), fallback=fallback)
        if self._is_needed:
            self._send(mark)
        return mark

    def mark_departure(self, reason: str) -> None:
        """Mark where a running island stops. Call before the departure is announced, when waiting peers read the marks."""
        has_finished = reason == "done"
        if has_finished and not self._hello.finished:
            self.note_join()  # a command may have seen a peer's end just before this island's
        # The end is worth a try during an outage, which may be over since the last heartbeat.
        if self._membership.link.lost_since is not None and (self._hello.finished or not has_finished):
            return
        if has_finished and self.length:
            # A later job of a finished island must not make the end seem more recent.
            if not (self._hello.finished and self._hello.island in self.finished_islands()):
                self._send(replace(self._describe(ended=time.time()), takeovers=self._takeovers))
        elif self._is_needed and self._since:
            is_paused = self._hello.folder is not None and is_chain_stopped(self._hello.folder)
            left_for = "pause" if is_paused else ""
            if reason == "failure":
                left_for = reason
            self._send(replace(self._describe(self._since), has_left=True, left_for=left_for))

    def _describe(self, since: float = 0.0, ended: float = 0.0) -> Mark:
        origin = self.origin or UNKNOWN_ORIGIN
        saved = self._primary.saved
        return Mark(
            island=self._hello.island,
            began=origin.began,
            replaces=origin.replaces,
            standing=0 if self.is_new else self._primary.standing,
            term=saved.term,
            holders=tuple(sorted(saved.islands.keys() - {self._hello.island})),
            length=self.length,
            since=since,
            ended=ended,
            place=self._place,
            amendments=self._requests,
            stages=self._stages,
            tokens=self._tokens,
            budgets=self._budgets,
            is_ending=self.is_ending and not ended,
            has_no_data=self._has_no_data,
            rollbacks=united(self._rollbacks, self.news.rollbacks),
        )

    def _send(self, mark: Mark) -> bool:
        restarts = self._membership.restarts
        self._latest_sent = max(time.time(), self._latest_sent + TICK_S)
        stamped = replace(mark, sent=self._latest_sent)
        has_arrived = self._membership.link.mark(spell(self._name, stamped, self._membership.key))
        if has_arrived:
            self._marked = mark
            self._restarts = restarts
            self._next_mark = time.monotonic() + MARK_EVERY_S
        return has_arrived


def _outline(mark: Mark) -> tuple[object, ...]:
    """Return all but the progress, apart from whether there is any."""
    history = (
        mark.began,
        mark.generation,
        bool(mark.standing),
        mark.term,
        mark.amendments,
        mark.budgets,
        mark.stages,
    )
    return *history, mark.holders, mark.length, mark.since, mark.is_ending, mark.has_no_data


def place_of(folder: Path | None) -> str:
    """Return the cluster and the path of an island's folder. The file's `site` cannot tell where a job really runs."""
    if folder is None:
        return ""
    path = os.fsencode(os.path.realpath(folder)).decode(errors="replace")
    if cluster := os.environ.get("SLURM_CLUSTER_NAME"):
        return f"{cluster}:{path}"
    # Each Slurm job may run on another node.
    return path if "SLURM_JOB_ID" in os.environ else f"{_HOST}{socket.gethostname()}:{path}"


def folder_id(folder: Path | None) -> str:
    """Return ``Hello.folder_id``. A copy of the folder gets another id, and so does a new folder at the same place."""
    if folder is None:
        return ""
    file = IslandPaths(folder).identity
    try:
        if not file.exists():
            write_whole(file, [secrets.token_hex(16).encode()])
        return name_digest(f"{place_of(folder)} {file.read_bytes().hex()}")
    except OSError:  # without an id, the island only joins more slowly
        return ""


def require_own_place(me: Mark, marks: Sequence[Mark], files: MembershipFile, *, was_member: bool) -> None:
    """Raise UserError if the ``marks`` show this island at another place, with more of the model than ``me`` has.

    This binds an island's id to the place that holds its model, so that a job with the wrong id cannot pass for a purged
    site. A site that has brought its folder along passes, and so does one whose user has created one of the ``files``.

    Args:
        was_member: Whether the folder's saved membership has this island, which it does before the first checkpoint.
    """
    held = latest_marks(marks).get(me.island, me)
    has_folder = bool(me.standing) or was_member
    if has_folder and held.since and not held.has_left:
        return  # a killed job's last mark is ahead of its checkpoint, so the folder may well be the newest copy
    is_requested = files.has_moved() or files.is_overridden(since=override_since(marks, not me.standing))
    is_elsewhere = _is_elsewhere(held.place, me.place, compare_hosts=not has_folder)
    if is_elsewhere and held.standing > me.standing and not is_requested:
        raise UserError(
            f"island.id: island {me.island} of this run has its model at {held.place}, and this job at {me.place} has "
            f"{'an older copy' if me.standing else 'no checkpoint'}; give this site its own island id, or give a new "
            f"run its own job.name. To move island {me.island} here, stop its jobs there and copy its folder, or "
            f"create {files.moved} if that folder is lost or has no newer checkpoint"
        )


def _split(place: str) -> tuple[str, str]:
    """Return the cluster or host, if there is one, and the path."""
    site, _, path = ("", "", place) if place.startswith("/") else place.partition(":")
    return site, path


def _is_elsewhere(one: str, other: str, *, compare_hosts: bool) -> bool:
    sites, paths = zip(_split(one), _split(other), strict=True)
    names = {site for site in sites if site and (compare_hosts or not site.startswith(_HOST))}
    return all(paths) and (len(set(paths)) > 1 or len(names) > 1)
