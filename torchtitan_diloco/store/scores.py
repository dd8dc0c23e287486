"""The scores that ``milestones.command`` has given to milestones. They outlive those, in the hub's or an island's folder."""

import logging
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import msgspec

from torchtitan_diloco.outer.history.rollback import generation_of
from torchtitan_diloco.store.folder import SCORES
from torchtitan_diloco.store.milestone_progress import ancestry, precedes
from torchtitan_diloco.store.milestones import Milestone, tokens_in
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)


class Scored(msgspec.Struct, frozen=True):
    """The scores of one milestone, by name. A score that was not finite is None.

    Attributes:
        tokens: The milestone's merged tokens; None under a method without a shared anchor, as is ``state``.
        state: Its ``ancestry``, with the fields by which two histories are ranked.
        averaged_steps: The steps of the milestones whose mean was scored; empty for the milestone's own model. Releases up
            to 1.0.0 do not record that, which is None.
    """

    step: int
    tokens: int | None
    scores: dict[str, float | None]
    state: dict[str, Any] | None = None
    averaged_steps: list[int] | None = None

    @classmethod
    def of(cls, milestone: Milestone, scores: dict[str, float | None], averaged: Sequence[int] = ()) -> Self:
        state = ancestry(milestone.outer)
        if milestone.outer is None or state is None:
            return cls(milestone.step, None, scores, None, [])
        for kept, entry in zip(state["fragments"], milestone.outer["fragments"], strict=True):
            kept |= {"tokens": entry["tokens"], "digest": entry["digest"]}
        tokens = milestone.tokens or tokens_in(milestone.outer, milestone.files)
        return cls(milestone.step, tokens, scores, state, list(averaged))

    @property
    def model(self) -> str:
        """Names the model that was scored; "" if that is not known."""
        if steps := self.averaged_steps:
            return f"mean of {len(steps)} milestones from step {steps[0]:,}"
        return "" if steps is None else "milestone"

    @property
    def generation(self) -> int:
        return generation_of(self.state or {})

    def leads_to(self, step: int, state: Mapping[str, Any] | None) -> bool:
        """Return whether the milestone is part of the history of a state at ``step``."""
        return self.step <= step and (self.state is None or state is None or precedes(self.state, state))


def not_rolled_back(scored: Iterable[Scored], rollbacks: Mapping[int, int]) -> list[Scored]:
    """Leave out what the ``rollbacks``, each a generation and its step, have discarded."""
    return [
        one
        for one in scored
        if all(generation <= one.generation or one.step <= step for generation, step in rollbacks.items())
    ]


def one_history(scored: Iterable[Scored]) -> list[Scored]:
    """Combine the scores from several folders. Those of the history that is furthest ahead remain, by step."""
    ranked = sorted(scored, key=lambda one: (one.generation, one.tokens or 0, one.step))
    kept = {one.step: one for one in ranked if one.leads_to(ranked[-1].step, ranked[-1].state)}
    return [kept[step] for step in sorted(kept)]


def load_scores(home: Path) -> list[Scored]:
    """Return the scores in the folder of a hub or an island. Raises OSError."""
    try:
        return msgspec.json.decode((home / SCORES).read_bytes(), type=list[Scored])
    except (FileNotFoundError, NotADirectoryError):
        return []
    except ValueError as error:
        logger.warning("ignoring %s: %s", home / SCORES, error)
        return []


def save_scores(home: Path, scored: list[Scored]) -> None:
    """Raises OSError."""
    write_whole(home / SCORES, [msgspec.json.encode(scored)])
