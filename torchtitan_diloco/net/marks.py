"""What the islands of a run leave at its Lighthouse, for those that arrive after they have gone.

A Lighthouse stores no data, but its status page lists every replica id that has sent a heartbeat (``lighthouse_page``). A
*mark* is one heartbeat under an id that spells it (``mark_ids``). It counts as a silent replica for one heartbeat timeout,
which can delay a quorum, so marks are rare. A *progress mark* holds only gossip's turn.

The `lighthouse` command uses these modules, so they do not import torch.
"""

from typing import Any

import msgspec

from torchtitan_diloco.outer.budget import Budgets
from torchtitan_diloco.outer.history.lineage import Takeover, is_replaced
from torchtitan_diloco.outer.history.rollback import Rollback, unpack

MARK_EVERY_S = 300.0
RESET_PROGRESS = "restart the Lighthouse"
TICK_S = 0.001
"""The least time between two marks that must keep their order."""


class Mark(msgspec.Struct, frozen=True):
    """What one island held at some time. A field that the mark of an earlier release lacks has its default."""

    island: int

    # The run.
    began: int = 0
    replaces: int = 0
    """This and ``began`` are those of the run's ``Origin``, or 0 if it has none."""
    length: int = 0
    """The token budget, or the steps. A file that asks for more reopens a finished run."""

    # The island's model, and its history.
    standing: int = 0
    """The ``OuterState.standing`` that the island has committed; 0 if it has no model."""
    tokens: int = 0
    """The merged tokens."""
    amendments: dict[str, dict[str, Any]] = msgspec.field(default_factory=dict)
    """The adopted requests, by id."""
    budgets: Budgets = ()
    """The adopted token budgets, whether a file or `amend` has set them."""
    stages: dict[str, int] = msgspec.field(default_factory=dict)
    """See ``latest_stages``."""
    is_ending: bool = False
    """Whether the history has spent the token budget, so that no other can pass it any more."""
    takeovers: tuple[Takeover, ...] = ()
    """In the mark of an end, those of the final history."""
    rollbacks: tuple[Rollback, ...] = ()
    """The ``Rollback.brief`` of those that the island has followed or heard of. They outlast its model."""
    fallback: int | None = None
    """If the island waits with a discarded model, the committed tokens of its longest snapshot that survives."""

    # Its saved membership.
    term: int = 0
    holders: tuple[int, ...] = ()
    """The other islands that it knows to have had the model."""

    # Its job.
    place: str = ""
    """The cluster and the path of the island's folder."""
    since: float = 0.0
    """The epoch time at which the job began to train; 0 while it waits."""
    ended: float = 0.0
    """The epoch time at which it finished the run, or 0."""
    has_no_data: bool = False
    """Whether its loader has ended, so that it trains no more."""
    has_left: bool = False
    """Whether it has stopped training."""
    left_for: str = ""
    """With ``has_left``, "failure" after an error, and "pause" if the operator has stopped its chain."""

    # The mark itself.
    sent: float = 0.0
    """Its epoch time. It exceeds that of all marks that its island has read, whatever the clocks say."""
    tag: str = ""
    """The public key of the token that has signed it."""

    @property
    def is_empty(self) -> bool:
        """Whether the island has come without a model."""
        return not (self.standing or self.since)

    @property
    def generation(self) -> int:
        return unpack(self.standing)[0]


def current(marks: list[Mark]) -> list[Mark]:
    """Keep each island's latest mark of each kind, unless its run has been repeated since."""
    replaces = max((mark.replaces for mark in marks), default=0)
    latest: dict[tuple[int, int, bool, bool], Mark] = {}
    for mark in marks:
        # The end of a run without an identity cannot be later than a repetition.
        began = mark.began or int(not mark.is_empty)
        if not is_replaced(began, mark.generation, replaces):
            key = mark.island, mark.began, bool(mark.since), bool(mark.ended)
            latest.pop(key, None)
            latest[key] = mark
    return list(latest.values())
