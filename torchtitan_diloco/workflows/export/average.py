"""Choose the milestones whose mean stands in for a model with a decayed learning rate.

Averaging removes much of the noise that a constant learning rate leaves in the weights (Izmailov et al., 2018,
arXiv:1803.05407; Hägele et al., 2024, arXiv:2405.18392).
"""

from collections.abc import Sequence
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from typing import Literal

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.lineage import is_ancestor
from torchtitan_diloco.outer.history.origin import first_step
from torchtitan_diloco.store.milestones import is_milestone
from torchtitan_diloco.workflows.export.checkpoints import (
    Checkpoint,
    newest,
    stored_states,
    with_caveat,
    with_fallback,
)

Average = int | Literal["auto"]

DEFAULT_SHARE = Fraction(1, 3)
"""The share of the run's own steps that "auto" covers. A count would not do, because older milestones are further apart."""
WIDEST_SHARE = 0.6
"""A window that covers more than this share of the steps gets a warning."""


def newest_mean(
    run: Path, config: RunConfig, island: int | None, step: int | None, hub: bool, count: Average
) -> Checkpoint:
    """Return the newest milestone, or that of ``step``, with the earlier ones to average. Raises UserError.

    ``run`` may also be a milestone, which is then the last of the window.
    """
    history = _history(run, config, island, step, hub)
    last = history[-1]
    steps = [one.step for one in history]
    began = first_step(last.outer["outer"])
    if count == "auto":
        count = sum(each - began >= (1 - DEFAULT_SHARE) * (last.step - began) for each in steps)
    if count > len(history):
        raise UserError(
            f"--average: {last.folder.parent} has only {len(history)} milestone(s) of this history, of steps {steps}; "
            "give a smaller number, or `auto`"
        )
    window = history[-count:]
    for one in window:
        with_fallback(one, None)  # raises an error if files are missing
    caveats = [with_caveat(last, run, config, island).caveat, _caveat(steps[-count:], began)]
    return replace(last, earlier=tuple(window[:-1]), caveat="; ".join(filter(None, caveats)))


def _caveat(steps: Sequence[int], began: int) -> str:
    if len(steps) == 1:
        return f"only the milestone of step {steps[0]} is used; a mean needs more of them in the latest third of the run"
    if steps[0] - began < (1 - WIDEST_SHARE) * (steps[-1] - began):
        return (
            f"the milestone of step {steps[0]} is so much older than that of step {steps[-1]} that their mean is "
            "likely to be worse than a narrower one; give --average auto"
        )
    return ""


def _history(
    run: Path, config: RunConfig, island: int | None, step: int | None, hub: bool
) -> list[Checkpoint]:
    """List the last milestone of the window and its ancestors in the same folder, oldest first."""
    named = newest(run, config, island, step, hub).folder.resolve() if is_milestone(run) else None
    checkpoints, milestones = stored_states(run, config, island, hub)
    if not all(one.anchors for one in milestones):
        raise UserError(
            f'--average: semi_sync.method = "{config.semi_sync.method}" keeps no global parameters in its milestones; '
            "leave the option out"
        )
    ends = [one for one in milestones if step in (None, one.step) and named in (None, one.folder.resolve())]
    # A site keeps the milestones of a history that has lost against another. Its latest state shows which ones those are.
    latest = max([*checkpoints, *milestones], key=Checkpoint.rank)
    ends = [one for one in ends if _leads_to(one, latest)]
    if not ends:
        found = sorted({one.step for one in milestones if _leads_to(one, latest)})
        remedy = f"the run's history has those of steps {found}" if found else "set milestones.interval"
        raise UserError(f"--average: {run} has no such milestone, or the run has discarded it; {remedy}")
    histories = [
        [one for one in milestones if one.folder.parent == end.folder.parent and _leads_to(one, end)]
        for end in ends
    ]
    history = max(histories, key=lambda each: (each[-1].rank()[:2], len(each)))
    return [*history[:-1], with_fallback(history[-1], next(iter(checkpoints), None))]


def _leads_to(earlier: Checkpoint, later: Checkpoint) -> bool:
    return is_ancestor(earlier.outer["outer"], later.outer["outer"])
