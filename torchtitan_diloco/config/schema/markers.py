"""What a field of the schema may declare beside its range, as in ``seed: Annotated[int, AT_LEAST_0, Agreed(why)]``.

The marker of a section applies to all of its keys. ``fields.declared`` collects the markers of one class.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Agreed:
    """All islands must have the same value, which is compared when an island joins."""

    why: str


@dataclass(frozen=True, slots=True)
class Lockstep:
    """Islands must have the same value if they train in lock step, with ``semi_sync.method = "sync"``."""

    why: str


@dataclass(frozen=True, slots=True)
class RunWide:
    """An [[islands]] table cannot set the key, although islands do not compare it."""

    why: str


@dataclass(frozen=True, slots=True)
class PerIsland:
    """Islands may differ in this section, although they must agree on the one around it."""


@dataclass(frozen=True, slots=True)
class Kept:
    """A run keeps the default that it began with, because the key decides its mathematics or its data, or deletes files.

    A section within it that is ``PerIsland`` follows the release.
    """


@dataclass(frozen=True, slots=True)
class OfRule:
    """Only the merge rule of this name reads the key, from the ``MergeContext`` field of the same name."""

    name: str


KEPT = Kept()
PER_ISLAND = PerIsland()

ONE_MODEL = "islands exchange the parameters of one model"
OF_THE_RUN = "it applies to the whole run"
OF_THE_TABLE = "the [[islands]] table itself sets it"
ONE_LIGHTHOUSE = "the islands of a run share one Lighthouse"
SAME_UPDATE = "every island makes the same optimizer step"
SAME_SHARDS = "rank r of every island holds the same shards"
