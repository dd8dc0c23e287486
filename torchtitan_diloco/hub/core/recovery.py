"""Recovery after a hub restart: commits missing from the stored state, and islands expected to reconnect."""

import logging
from collections.abc import Callable, Mapping
from typing import Any

from torchtitan_diloco.hub.core.backend import MergeBackend
from torchtitan_diloco.hub.storage.result_log import ResultLog
from torchtitan_diloco.hub.storage.store import StoredState
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import SlotRecord, state_key
from torchtitan_diloco.outer.history.lineage import have_diverged, takes_precedence
from torchtitan_diloco.outer.history.rollback import generation_of
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.state import OuterState, OuterStepResult

logger = logging.getLogger(__name__)

RETURN_S = 15.0  # time beyond the lease that slots wait for islands to reconnect after a hub restart


class Recovery:
    """Track the islands that a restarted hub waits for. A hub without stored state waits for none.

    Joins wait for islands that may hold commits which were journaled but not saved. Slots wait for all previous
    members, so that the first to reconnect does not leave the others behind. Both waits time out. Used on the hub's
    event loop.
    """

    def __init__(self, now: Callable[[], float], wait_s: float, return_s: float) -> None:
        """Allow ``wait_s`` for islands that may hold newer state, and ``return_s`` for the others to reconnect."""
        self._now = now
        self._state_until = now() + wait_s
        self._back_until = now() + return_s
        self._lacking: dict[int, str] = {}  # fragment -> digest of the version that was committed last
        self._awaited: set[int] = set()
        self._returning: set[int] = set()

    def begin(self, found: StoredState) -> None:
        """Begin recovery, advancing the stored state past failed slots."""
        state = found.state
        for record in found.records:
            if record.slot < state.slot:
                continue
            if record.status == "committed":
                self._lacking[record.slot % len(state.states)] = record.digest.partition(" ")[0]
            elif not self._lacking:  # the state must not pass a commit that it lacks
                state.fail(record.slot)
        self._awaited = set(found.members)
        self._returning = set(found.members)

    def hurry(self) -> None:
        """Wait no longer for newer state than for reconnections, because the islands keep training meanwhile."""
        self._state_until = min(self._state_until, self._back_until)

    def lacks(self, state: OuterState) -> bool:
        """Whether something was committed that this state does not hold."""
        return any(state.states[i].digest != digest for i, digest in self._lacking.items())

    def awaits(self, state: OuterState, island: int) -> list[int]:
        """Record that ``island`` holds nothing newer than ``state``; list the islands that still may, until the timeout."""
        self._awaited.discard(island)
        if not self.lacks(state) or self._now() > self._state_until:
            self.end()
        return sorted(self._awaited)

    def end(self) -> None:
        """Stop waiting for newer state."""
        self._lacking = {}
        self._awaited = set()

    def abandon(self) -> None:
        """Wait for no island, because a rollback has discarded what they hold."""
        self.end()
        self._returning = set()

    @property
    def returning(self) -> set[int]:
        """Islands that slots wait for although they have not been admitted again."""
        if self._now() > self._back_until:
            self._returning = set()
        return self._returning

    def back(self, island: int) -> bool:
        """Record that an island reconnected or left, and return whether it was awaited."""
        known = island in self.returning
        self._returning.discard(island)
        return known


def replay_log(stored: StoredState, log: ResultLog, backend: MergeBackend, merger: Merger) -> None:
    """Advance the stored state through the logged results that the journal confirms, up to the first damaged one."""
    state = stored.state
    journal = {record.slot: record for record in stored.records}
    while entry := log.after(state_key(state.describe())):
        record = entry.record
        if record.slot < state.slot or journal.get(record.slot) != record:
            return
        if record.status != "committed":
            state.fail(record.slot)
            continue
        logger.info("replaying slot %d from the result log", record.slot)
        try:
            advance = backend.replay(log, entry, merger, state)
            if f"{advance.digest} {advance.merged}" != record.digest:
                raise ValueError("its result does not match its digest")
        except (RequestError, OSError, ValueError) as error:
            logger.warning("slot %d cannot be replayed, so islands must supply it: %s", record.slot, error)
            return
        apply_commit(state, record, advance)
        merger.reset(record.slot % len(state.states))  # the saved error feedback is part of this result


def apply_commit(state: OuterState, record: SlotRecord, advance: OuterStepResult) -> None:
    state.commit(
        record.slot, record.slot % len(state.states), advance, list(record.participants), record.tokens,
        record.advanced, record.members, record.asked, record.requests,
    )  # fmt: skip


def later(state: Mapping[str, Any], than: Mapping[str, Any]) -> bool:
    """Return whether ``state`` describes a longer committed history than ``than`` in any fragment.

    Initial parameters count as no history, regardless of seed. Diverged or rolled-back states are compared as a whole.
    """
    if generation_of(state) != generation_of(than) or have_diverged(state, than):
        return takes_precedence(state, than)
    pairs = zip(state["fragments"], than["fragments"], strict=True)
    return any(
        a["version"] > 0 and (a["tokens"], a["version"]) > (b["tokens"], b["version"]) for a, b in pairs
    )
