"""The common sequence of slots: which fragment and moments slot k exchanges, and when it is due."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from torchtitan_diloco.outer.budget import Budget
from torchtitan_diloco.outer.history.amendments import SYNC_EVERY, Amendment, history

ENDLESS = 1 << 40
"""The steps of a run whose token budget is not spent yet."""

EXP_AVG, EXP_AVG_SQ = MOMENTS = ("exp_avg", "exp_avg_sq")

SKIP_RATIO = 1.03
"""An island skips steps only if its steps take this many times as long as the fastest's. Less may be noise."""
LATE_STEPS = 0.25
"""A step still fits before a slot if it ends this many of the fastest island's steps late."""
IDLE_STRIDES = 32
"""An island whose step outlasts a sync interval idles for up to this many step times between two steps."""

MAX_STRETCH = 4.0
"""The default of ``hub.max_stretch``."""
LONGEST_GAP = 2.5
"""Sync intervals between two slots. After three without a merge, islands reconnect and `no_merge` is raised."""
CATCH_UP_RATIO = 2
"""An island that is behind gains on the hub if it downloads this many bytes for each byte of new results."""


def own_steps(steps: int, sync_every: int, own: int | None) -> int:
    """Convert ``steps`` of run progress to inner steps of an island with sync interval ``own`` (None: the run's)."""
    return -(-steps * (own or sync_every) // sync_every)


def slots_in_flight(overlap: int, fragments: int, sync_every: int) -> int:
    """Return the most slots that are open at once, if every result is on time."""
    return max(1, -(-overlap * fragments // sync_every))


@dataclass(frozen=True, slots=True)
class SlotClock:
    """The slot schedule of a run of ``steps`` steps that sends each of ``fragments`` fragments every ``sync_every``.

    Slot k exchanges fragment ``k mod fragments`` and is due after ``(k + 1) * sync_every / fragments`` steps of run progress
    (Streaming DiLoCo, arXiv 2501.18512). Every attempt consumes its slot, committed or not, so the slot number depends only
    on progress and islands always agree on the fragment. If ``sync_every`` is amended, each slot follows the previous one by
    ``1 / fragments`` of the interval in effect for it.

    Only this class converts between island steps and run progress. The two match exactly at slots. In between, they are
    interpolated and rounded down, so neither conversion passes a slot.

    Attributes:
        own: The island's override of ``sync_every``. Their ratio is preserved when ``sync_every`` is amended.
        paces: (first slot, ``sync_every``) pairs from slot 0; empty if never amended.
        budget: If set, ``steps`` is ``ENDLESS`` until the amendments name the last step.
        scheduled: With a budget, the configured steps.
    """

    sync_every: int
    steps: int
    fragments: int = 1
    own: int | None = None
    paces: tuple[tuple[int, int], ...] = ()
    budget: Budget | None = None
    scheduled: int = 0

    def __post_init__(self) -> None:
        for every in (self.sync_every, self._own):
            if not 1 <= self.fragments <= every:
                raise ValueError(f"fragments must lie in 1..sync_every, got {self.fragments} of {every}")

    def amended(self, amendments: Iterable[Amendment]) -> "SlotClock":
        """Return the clock with these amendments applied."""
        amendments = tuple(amendments)
        steps = self.steps
        paces = history(amendments, SYNC_EVERY, self.sync_every)
        if self.budget is not None:
            steps = self.budget.in_effect(amendments).last_step or ENDLESS
        return replace(self, steps=steps, paces=tuple(paces) if len(paces) > 1 else ())

    def agreed(self, amendments: Iterable[Amendment]) -> "SlotClock":
        """Like ``amended``, but without a higher budget that only this clock's configuration asks for."""
        adopted = self.budget and replace(self.budget, tokens=0)
        return self.with_budget(adopted).amended(amendments)

    def with_budget(self, budget: Budget | None) -> "SlotClock":
        """Return the clock of a new run that ends with ``budget``, if there is one."""
        if budget is None:
            return self
        return replace(self, budget=budget, steps=ENDLESS, scheduled=self.scheduled or self.steps)

    def end_after(self, slot: int) -> int:
        """Return the run progress at which the run ends if ``slot`` spends the token budget."""
        assert self.budget is not None
        return -(-self._way(slot + 1) // self.fragments) + self.budget.delay

    @property
    def slots(self) -> int:
        """Total number of slots. Every fragment gets a final slot, so that all training reaches the anchor."""
        return self._regular + self.fragments

    @property
    def last_step(self) -> int:
        """The island's own step at which the run ends."""
        return own_steps(self.steps, self.sync_every, self.own)

    def reached(self, step: int) -> int:
        """Return the number of slots due after ``step`` island steps."""
        return self._reached(step, self._own, self.last_step)

    def due(self, slot: int) -> int:
        """The island's own step at which a slot is due."""
        return self._due(slot, self._own, self.last_step)

    def progress(self, step: int) -> int:
        """Convert an island step to run progress."""
        if self.own is None:  # the usual case needs no interpolation, and this runs after every step
            return min(step, self.steps)
        return self._between(step, (self._own, self.last_step), (self.sync_every, self.steps))

    def own_step(self, progress: int) -> int:
        """Convert run progress to an island step."""
        return self._between(progress, (self.sync_every, self.steps), (self._own, self.last_step))

    def fragment_of(self, slot: int) -> int:
        return slot % self.fragments

    def is_final(self, slot: int) -> bool:
        """Return whether the run has no later slot for the same fragment."""
        return slot + self.fragments >= self.slots

    def every(self, slot: int) -> int:
        """The run's ``sync_every`` at a slot."""
        return self._way(slot + 1) - self._way(slot)

    def share(self, slot: int) -> float:
        """Return a slot's relative position between the first slot (0) and the last (1), as if there were no budget."""
        if self.budget is not None:
            return replace(self, budget=None, steps=self.scheduled).share(slot)
        return min(1.0, self._way(slot) / max(1, self._way(self.slots - 1)))

    @property
    def _own(self) -> int:
        return self.own or self.sync_every

    @property
    def _regular(self) -> int:
        """Slots that are due before the run's last step."""
        return self._within((self.steps - 1) * self.fragments)

    def _way(self, slots: int) -> int:
        """Return the exact run progress at which this many slots are due, in steps times ``fragments``."""
        if not self.paces:
            return slots * self.sync_every
        ends = [*(first for first, _ in self.paces[1:]), slots]
        lengths = (max(0, min(end, slots) - first) for (first, _), end in zip(self.paces, ends, strict=True))
        return sum(length * every for length, (_, every) in zip(lengths, self.paces, strict=True))

    def _within(self, way: int) -> int:
        """Return the number of slots due at this progress."""
        if not self.paces:
            return way // self.sync_every
        first, every = next((f, e) for f, e in reversed(self.paces) if self._way(f) <= way)
        return first + (way - self._way(first)) // every

    def _reached(self, step: int, every: int, last: int) -> int:
        way = step * self.fragments * self.sync_every // every
        return self.slots if step >= last else min(self._within(way), self._regular)

    def _due(self, slot: int, every: int, last: int) -> int:
        if slot >= self._regular:
            return last
        return min(last, -(-self._way(slot + 1) * every // (self.sync_every * self.fragments)))

    def _between(self, step: int, here: tuple[int, int], there: tuple[int, int]) -> int:
        """Convert ``step`` between two step counts, each given by its sync interval and last step."""
        if step >= here[1]:
            return there[1]
        slot = self._reached(step, *here)
        begin = self._due(slot - 1, *here)
        end = self._due(slot, *here)
        first = self._due(slot - 1, *there)
        last = self._due(slot, *there)
        return first + (step - begin) * (last - first) // (end - begin)


@dataclass(frozen=True, slots=True)
class MomentSchedule:
    """Selects the inner optimizer's moments that each slot carries (DES-LOC, arXiv 2505.22549).

    Outside the inner optimizer, moments are bias-corrected, and the second moment is represented by its square root.

    Attributes:
        periods: Rounds between two averages, for each moment that is averaged.
        fisher: For each fragment, whether a merge rule needs the second moment in every slot.
        hub_clock: Whether the hub schedules the slots. It may then skip slots, and merge a delta in a later one than its
            sender expected. So periods count a fragment's versions (see ``due``), and each payload and result names the
            moments that were ``chosen`` for it.
    """

    periods: Mapping[str, int] = field(default_factory=dict)
    fisher: tuple[bool, ...] = (False,)
    hub_clock: bool = False

    def due(self, rounds: int) -> tuple[str, ...]:
        """Return the moments to average in a fragment's round, counted from 1."""
        return tuple(name for name, period in self.periods.items() if rounds % period == 0)

    def averaged(self, slot: int, chosen: Collection[str] = ()) -> tuple[str, ...]:
        """Return the moments in the slot's result."""
        if self.hub_clock:
            return tuple(name for name in self.periods if name in chosen)
        return self.due(slot // len(self.fisher) + 1)

    def sent(self, fragment: int, slot: int, chosen: Collection[str] = ()) -> tuple[str, ...]:
        """Return the moments in an island's payload."""
        averaged = self.averaged(slot, chosen)
        return (*averaged, EXP_AVG_SQ) if self.fisher[fragment] and EXP_AVG_SQ not in averaged else averaged


def new_averages(old: Mapping[str, object], new: Mapping[str, object]) -> tuple[str, ...]:
    """Return the moments that were replaced between two ``FragmentState.extra`` of a fragment."""
    return tuple(name for name in MOMENTS if name in new and new[name] is not old.get(name))


class Pace(NamedTuple):
    """An island's seconds per inner step, without waits, and its run progress. The least is the fastest.

    Islands exchange these under ``semi_sync.keep_pace``.
    """

    step_s: float
    step: int


def stride(step_s: float, fastest_s: float) -> float:
    """Return the steps by which the run advances during one step of an island."""
    return step_s / fastest_s if step_s > SKIP_RATIO * fastest_s else 1.0


def longest_gap(max_stretch: float, share: float) -> float:
    """Return the most sync intervals from one slot to the next, whose fragment has ``share`` of the parameters.

    A hub lengthens the sync interval for slow links up to this limit, which `plan` shares.
    """
    return min(max_stretch * share, LONGEST_GAP)
