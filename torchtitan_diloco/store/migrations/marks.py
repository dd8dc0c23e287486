"""The marks that a Lighthouse has stored up to release 1.0.0. They have no signature, and are in the order of arrival.

Those of 0.8.0 end before the field ``place``, and those of a run that began before 0.8.0 have no origin.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Protocol


class _UnsignedMark(Protocol):
    @property
    def tag(self) -> str: ...
    @property
    def began(self) -> int: ...


def unsigned_marks_of_token[M: _UnsignedMark](marks: Sequence[M], tags: Collection[str]) -> list[M]:
    """Select the marks that islands of release 1.0.0 believed, if their token has one of the ``tags``.

    Marks had no tag up to 0.9.0. A run that had changed its token kept the earlier marks that name its origin.
    """
    own = {"", *tags}
    origins = {mark.began for mark in marks if mark.tag in own} - {0}
    return [mark for mark in marks if mark.tag in own or mark.began in origins]


def ascending_times(times: Iterable[float], tick_s: float) -> list[float]:
    """Raise the marks' times so that they keep their order. A time of 0 stays, since readers know a mark of 0.8.0 by it."""
    ascending = []
    latest = 0.0
    for sent in times:
        if sent:
            latest = max(sent, latest + tick_s)
        ascending.append(latest if sent else 0.0)
    return ascending
