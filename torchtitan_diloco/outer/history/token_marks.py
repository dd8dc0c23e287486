"""The counts of merged tokens at which a run keeps a milestone for good: each stage's end, and ``milestones.tokens``."""

from collections.abc import Iterable

from torchtitan_diloco.outer.history.amendments import Amendment
from torchtitan_diloco.outer.history.stages import plan_in_effect


def describe_marks(marks: range, amendments: Iterable[Amendment]) -> str:
    """Say what a milestone with the ``marks`` of `marks_between`, which are not empty, is kept for."""
    ends = [stage.at_tokens for stage in plan_in_effect(amendments, []) if stage.at_tokens in marks]
    return f"a stage's end at {ends[-1]:,} tokens" if ends else f"{marks[-1]:,} tokens"


def marks_between(after: int, until: int, every: int, amendments: Iterable[Amendment]) -> range:
    """Return the range from the first to the last mark above ``after`` and up to ``until``; empty if there is none.

    Args:
        every: ``milestones.tokens``, or 0.
        amendments: Those of the run, which include its stages.
    """
    marks = [stage.at_tokens for stage in plan_in_effect(amendments, [])]
    if every:
        marks += [(after // every + 1) * every, until // every * every]
    passed = [mark for mark in marks if after < mark <= until]
    return range(min(passed), max(passed) + 1) if passed else range(0)
