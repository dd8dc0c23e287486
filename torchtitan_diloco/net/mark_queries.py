"""What a run's marks say about its model, its end and its amendments. The start rule and `status` both ask.

Marks are given oldest first, as ``run_marks.parse`` returns them.
"""

from collections.abc import Sequence
from typing import Any

from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.outer.budget import Budgets
from torchtitan_diloco.outer.history.rollback import Rollback, is_undone, since, united, unpack
from torchtitan_diloco.store.rollback_requests import News


def marks_of_run(marks: Sequence[Mark], began: int) -> list[Mark]:
    """Leave out the marks of other runs of the same name. Without an identity, an island or a mark fits any run."""
    return [mark for mark in marks if not began or mark.began in (0, began)]


def latest_marks(marks: Sequence[Mark]) -> dict[int, Mark]:
    return {mark.island: mark for mark in marks}


def emptied_in(marks: Sequence[Mark]) -> set[int]:
    """Return the islands that have come back without a model."""
    return {island for island, mark in latest_marks(marks).items() if mark.is_empty}


def islands_without_data(marks: Sequence[Mark]) -> set[int]:
    """Return the islands whose loaders have ended, and that have not started again since."""
    return {island for island, mark in latest_marks(marks).items() if mark.has_no_data}


def holders_in(marks: Sequence[Mark]) -> set[int]:
    """Return the islands that have had the model, and have not come back without it."""
    holders: set[int] = set()
    for mark in marks:
        if mark.is_empty:
            holders.discard(mark.island)
        else:
            holders |= {mark.island, *mark.holders}
    return holders


def has_taken_part(marks: Sequence[Mark], island: int) -> bool:
    """Return whether the island has ever had the run's model."""
    return island in holders_in([mark for mark in marks if not mark.is_empty])


def override_since(marks: Sequence[Mark], is_new: bool) -> int:
    """Return the epoch time before which an override file does not count.

    A request to start the run again does not apply to a run that has begun since, as after a request at two sites.
    """
    return max((mark.began for mark in marks if is_new), default=0)


def standing_end(marks: Sequence[Mark]) -> Mark | None:
    """Return the mark of the run's end, unless the final model is lost, or an island has rolled back or trained on since."""
    held = _still_held(marks)
    # A rollback counts even if its history is lost.
    generation = max((mark.generation for mark in marks if mark.since), default=0)
    ends = [end for end in reversed(held) if end.ended and end.generation >= generation]
    ends = [end for end in ends if not any(_reopens(mark, end) for mark in held)]
    return max(ends, key=lambda end: (end.generation, end.length, end.standing), default=None)


def _still_held(marks: Sequence[Mark]) -> list[Mark]:
    """Leave out what an island has marked before it came back without a model."""
    emptied_at = {mark.island: index for index, mark in enumerate(marks) if mark.is_empty}
    return [mark for index, mark in enumerate(marks) if index > emptied_at.get(mark.island, -1)]


def _reopens(mark: Mark, end: Mark) -> bool:
    has_gone_on = mark.standing != end.standing or mark.length > end.length
    # A job with a higher budget may have begun before the others finished.
    has_passed = mark.length > end.length and mark.standing > end.standing
    is_later = has_passed or (mark.since > end.ended and has_gone_on)
    return bool(mark.since) and is_later


def finished_islands(marks: Sequence[Mark]) -> list[int]:
    """Return the islands that hold the model of the run's ``standing_end``."""
    end = standing_end(marks)
    ends = [mark for mark in _still_held(marks) if mark.ended]
    return sorted({mark.island for mark in ends if end and mark.standing == end.standing})


def rollbacks_in(marks: Sequence[Mark]) -> tuple[Rollback, ...]:
    """Return the run's rollbacks, oldest first, also those of islands that have lost their model since."""
    return united(*(mark.rollbacks for mark in marks))


def with_news(known: News, marks: Sequence[Mark], island: int, began: int, standing: int) -> News:
    """Add what the marks tell an island whose model has this ``Origin.began`` and this standing."""
    # A run without an identity must not take a later run's rollbacks for its own.
    marks = [mark for mark in marks if mark.began == began or mark.is_empty]
    missed = since(rollbacks_in(marks), unpack(standing)[0])
    end = standing_end(marks)
    has_missed_end = end is not None and end.standing > standing and island not in finished_islands(marks)
    return News(united(known.rollbacks, missed), has_missed_end if marks else known.has_missed_end)


def requests_at(
    marks: Sequence[Mark], generation: int, rollbacks: Sequence[Rollback] = ()
) -> dict[str, dict[str, Any]]:
    """Return the amendments that any history since a generation has adopted, by id and in the order of their requests.

    Those of earlier generations do not count, because a rollback undoes amendments on purpose, unless they were
    requested after the ``rollbacks``.
    """
    found = {
        name: request
        for mark in marks
        for name, request in mark.amendments.items()
        if mark.generation >= generation or (rollbacks and not is_undone(name, mark.generation, rollbacks))
    }
    return dict(sorted(found.items()))


def budgets_at(marks: Sequence[Mark], generation: int) -> list[Budgets]:
    """Return the budgets of the histories that ``requests_at`` draws on."""
    return [mark.budgets for mark in marks if mark.generation >= generation]


def at_place(marks: Sequence[Mark], island: int) -> str:
    """Return " at PLACE" for a message, or "" if the marks do not show the island's folder."""
    place = latest_marks(marks).get(island, Mark(island)).place
    return f" at {place}" if place else ""
