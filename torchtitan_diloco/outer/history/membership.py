"""Decide which islands may bootstrap or restart a run without a hub. Nothing here does I/O.

Islands that see the same members reach the same decision to bootstrap. A restart needs the islands that may hold the
newest model.

Every island saves the run's members on its own disk. Only a member changes them, and it never removes itself. It removes an
island only if it holds all that the island had committed. So the last member has the newest model and may restart the run
alone, like a Galera node with ``safe_to_bootstrap``. Every other island still lists a member that it must wait for.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from torchtitan_diloco.outer.history.rollback import unpack
from torchtitan_diloco.util.schema import Natural

RUNNING = ("founder", "ready")
WAITING = ("joining", "due")


@dataclass(frozen=True, slots=True)
class Presence:
    """An island that is present, with its phase in the quorum and the ``OuterState.standing`` that it has committed."""

    island: int
    phase: str
    standing: int
    site: str = ""

    @property
    def is_running(self) -> bool:
        return self.phase in RUNNING

    def replaces(self, other: "Presence") -> bool:
        """Whether this member may remove ``other``, which is not running. Of two islands, at most one replaces the other."""
        if self.is_running:
            return self.standing >= other.standing
        return self._rank() > other._rank()

    def _rank(self) -> tuple[bool, int, int]:
        will_save = self.phase != "lost"
        return will_save, self.standing, -self.island


@dataclass(frozen=True, slots=True, order=True)
class Entry:
    """What is known of one island. Of two entries, the greater is the newer.

    Attributes:
        version: Grows with each change. It is odd while the island is a member.
        standing: For a former member, the most that its checkpoint can hold.
    """

    version: Natural = 0
    standing: int = 0
    site: str = ""

    @property
    def is_member(self) -> bool:
        return self.version % 2 == 1


@dataclass(frozen=True, slots=True)
class SavedMembership:
    """One island's knowledge of the run's members. It has no entries until the run has started.

    Attributes:
        term: Grows when an island takes the run over against the rule. A higher term replaces all entries of a lower one.
    """

    term: Natural = 0
    islands: dict[int, Entry] = field(default_factory=dict)

    @property
    def members(self) -> set[int]:
        return {island for island, entry in self.islands.items() if entry.is_member}

    def merged(self, others: Iterable["SavedMembership"]) -> "SavedMembership":
        """Combine the knowledge of several islands."""
        known = [self, *others]
        term = max(each.term for each in known)
        islands: dict[int, Entry] = {}
        for each in (each for each in known if each.term == term):
            for island, entry in each.islands.items():
                islands[island] = max(entry, islands.get(island, entry))
        merged = SavedMembership(term, islands)
        if not merged.members:  # the sides of a fork have removed each other, so any island may be ahead
            for island, entry in islands.items():
                merged = merged.admit(island, entry.site)
        return merged

    def admit(self, island: int, site: str = "") -> "SavedMembership":
        entry = self.islands.get(island, Entry())
        if entry.is_member:
            return self
        return self._with(island, Entry(entry.version + 1, 0, site))

    def remove(self, island: int, standing: int) -> "SavedMembership":
        """Remove a member, or record that a former member has less than was thought, because it crashed before it saved."""
        entry = self.islands.get(island, Entry())
        if not entry.is_member and entry.standing <= standing:
            return self
        version = entry.version + (1 if entry.is_member else 2)
        return self._with(island, Entry(version, standing, entry.site))

    def _with(self, island: int, entry: Entry) -> "SavedMembership":
        return replace(self, islands=self.islands | {island: entry})

    def after_meeting(self, me: Presence, others: Iterable[Presence], caught_up: int) -> "SavedMembership":
        """Return the membership after ``me`` has met ``others``. Merge their knowledge first.

        Islands that stop or wait together pass the membership to the one with the most. They need not all meet at once.

        Args:
            caught_up: The standing from which a running island is admitted.
        """
        if me.island not in self.members:
            return self
        saved = self
        for other in others:
            if other.is_running:
                if other.standing >= caught_up:
                    saved = saved.admit(other.island, other.site)
            elif me.replaces(other):
                saved = saved.remove(other.island, other.standing)
            elif other.phase in WAITING and other.standing > me.standing and not me.is_running:
                saved = saved.admit(other.island, other.site)
            elif other.island not in saved.members:
                saved = saved.remove(other.island, other.standing)
        return saved

    def after_losing(self, me: Presence, lost: Mapping[int, int]) -> "SavedMembership":
        """Return the membership without the ``lost`` members, which are given with their last known standings."""
        saved = self
        for island, standing in lost.items():
            if me.is_running and me.island in self.members and me.standing >= standing:
                saved = saved.remove(island, standing)
        return saved

    def awaited_by(self, group: Sequence[Presence]) -> list[int]:
        """Return the other islands that may hold a newer model than ``group``. If there are none, the group may train."""
        standing = max(each.standing for each in group)
        ahead = {island for island, entry in self.islands.items() if entry.standing > standing}
        present = {each.island for each in group}
        return sorted(self.members - present or ahead - present)

    def name(self, island: int) -> str:
        site = self.islands.get(island, Entry()).site
        return f"island {island} ({site})" if site else f"island {island}"


def bootstrap_minimum(rule: str, islands: int) -> int:
    """Return the minimum number of islands that may bootstrap the run after the timeout."""
    return {"majority": islands // 2 + 1, "any": 1}.get(rule, islands)


def may_bootstrap(rule: str, islands: int, present: int, overdue: bool) -> bool:
    """Return whether ``present`` islands are enough. ``overdue`` means that one of them has timed out."""
    return present >= (bootstrap_minimum(rule, islands) if overdue else islands)


def choose_initial_member(first_island: int | None, weights_at: Sequence[int]) -> int | None:
    """Return the island that starts a new run alone. In a warm start, it must be one of those that have the weights."""
    if first_island is None or not weights_at or first_island in weights_at:
        return first_island
    return min(weights_at)


def absent_leader(recorded: Mapping[int, int], present: Mapping[int, int], reset: str) -> str:
    """Return why the present islands would start a second model, or "".

    Args:
        recorded, present: Completed rounds by island, as last recorded and as the present islands hold them. After
            a rollback, each is a ``rollback.standing``.
        reset: How the user erases the record.
    """
    absent = {island: rounds for island, rounds in sorted(recorded.items()) if island not in present}
    leader = max(absent, key=absent.__getitem__, default=None)
    reached = max(present.values(), default=0)
    if leader is None or absent[leader] <= reached:
        return ""
    generation, rounds = unpack(absent[leader])
    own_generation, own_rounds = unpack(reached)
    lead = "after a rollback" if generation > own_generation else f"round {rounds}, against {own_rounds} here"
    return (
        f"island {leader} holds the run's model ({lead}) and is not running; "
        f"start it too, even if it has finished. Only if its model is lost for good, {reset}"
    )


def describe_bootstrap(rule: str, islands: int, patience_s: float) -> str:
    """Describe the bootstrap condition, such as "3 islands, after 600 s (lighthouse.patience_s) for 2 of them"."""
    fewer = bootstrap_minimum(rule, islands)
    if fewer >= islands:
        return f"{islands} islands"
    return f"{islands} islands, or {fewer} of them after {patience_s:g} s (lighthouse.patience_s)"
