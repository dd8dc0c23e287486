"""Give a branch its length, the decay of its learning rate, and the fade of its outer momentum."""

import math

from torchtitan_diloco.config.branches import MIN_COOLDOWN_STEPS
from torchtitan_diloco.config.resolved import ABSENT
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.budget import COOLDOWN
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.budget import Budget
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.workflows.init.branch.document import BranchDraft

FADE = "semi_sync.outer.fade_ratio"


def set_length(
    draft: BranchDraft, point: BranchPoint, progress: int, tokens: int | None, steps: int | None
) -> None:
    """Add a cooldown of these ``tokens`` or ``steps``. With neither, the branch ends where its run does.

    Args:
        progress: The run's steps at the origin.

    Raises:
        UserError: The length does not fit the run.
    """
    merged = point.merged_tokens()
    if tokens and not merged:
        raise UserError("--cooldown: the run has no token budget; give --cooldown-steps instead")
    if steps and merged:
        raise UserError("--cooldown-steps: the run has a token budget; give --cooldown instead")
    if tokens and merged:
        _require_steps(tokens, merged // max(1, progress))
    if not (tokens or steps):
        _keep_length(draft, point, progress, merged)
        return
    for key in ("training.tokens", COOLDOWN, "lr_scheduler.decay_ratio", "lr_scheduler.total_steps"):
        draft.drop(key)
    for key in ("lr_scheduler.decay_ratio", "lr_scheduler.total_steps") if draft.run.job.base else ():
        draft.put(key, ABSENT)  # or else the config function would set it
    if tokens and merged:
        share = tokens / (merged + tokens)
        positions = max(draft.run.training.steps, math.ceil(MIN_COOLDOWN_STEPS / share))
        start = positions * merged // (merged + tokens)
        draft.put(COOLDOWN, tokens)
    else:
        assert steps is not None
        positions = progress + steps
        share = steps / positions
        start = progress
        draft.put("lr_scheduler.decay_ratio", share)
    draft.replace("training.steps", positions)
    if draft.run.lr_scheduler.warmup_steps > start:
        draft.replace("lr_scheduler.warmup_steps", start)
    _start_from_last_rate(draft, point, progress)
    if draft.resolve().config.semi_sync.outer.adaptive:
        draft.replace(FADE, float(f"{share:.6g}"), "the cooldown's share of the whole run")
    length = f"{tokens:,} tokens" if tokens else f"{steps:,} steps"
    draft.remarks.append(f"Its learning rate decays over {length}.")


def _require_steps(tokens: int, per_step: int) -> None:
    """Raise UserError if a cooldown is too short for a decay, as when the user has given steps instead of tokens."""
    if tokens < (least := MIN_COOLDOWN_STEPS * per_step):
        raise UserError(
            f"--cooldown {tokens:,}: counts tokens, and a step of the run has {per_step:,} on average; give at least "
            f"{least:,}, which are {MIN_COOLDOWN_STEPS} steps"
        )


def run_budget(run: RunConfig, point: BranchPoint) -> int:
    """Return the token budget with which the run goes on from the origin, given its file; 0 if it has none."""
    return Budget(run.training.tokens or 0).in_effect(point.amendments).tokens


def _keep_length(draft: BranchDraft, point: BranchPoint, progress: int, merged: int | None) -> None:
    training = draft.run.training
    budget = run_budget(draft.run, point)
    has_rest = merged < budget if merged else progress < training.steps
    if training.cooldown_tokens or not has_rest:
        option = "--cooldown" if merged else "--cooldown-steps"
        raise UserError(f"{option} is missing, and the run leaves the branch no length of its own; give one")
    if merged and budget != training.tokens:  # `amend` has changed it
        draft.replace("training.tokens", budget)
    draft.remarks.append("It keeps the run's length and learning-rate schedule.")


def _start_from_last_rate(draft: BranchDraft, point: BranchPoint, progress: int) -> None:
    """Let the decay begin at the rate that the run's schedule has reached, and end at its final one."""
    rate = point.schedule_factor(progress)
    least = draft.run.lr_scheduler.min_lr_factor
    if rate <= 0:
        raise UserError(
            "the run's learning rate has decayed to 0 at this point; give an earlier one with --at or --step"
        )
    if least and (rate < 1 or least >= 1):
        draft.replace("lr_scheduler.min_lr_factor", least / rate if least < rate else 0.0)
    if rate < 1:
        # A branch inherits the scale of an amendment exactly if it has the run's optimizer.lr.
        factor = rate * point.lr_scale()
        if math.isclose(factor, 1, rel_tol=1e-5):  # the scale would otherwise apply twice
            factor = 1 - 1e-5
        draft.put("optimizer.lr", draft.run.optimizer.lr, "the run's rate at the origin")
        draft.change("optimizer.lr", lambda lr: float(f"{lr * factor:.6g}"))
