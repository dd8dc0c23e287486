"""Turn ``training.cooldown_tokens`` into a token budget and a learning-rate decay that starts at the branch point."""

from copy import deepcopy
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.config.validation.budget import COOLDOWN
from torchtitan_diloco.errors import Absent, UserError

FEWEST_STEPS = 10
"""Steps of the schedule that a cooldown must span."""


def with_cooldown(config: RunConfig) -> RunConfig:
    """Copy an island's configuration, and set a cooldown's ``training.tokens`` and decay ratio. Raises UserError."""
    config = deepcopy(config)
    training = config.training
    if not (length := training.cooldown_tokens):
        return config
    merged = _merged_before(config)
    budget = merged + length
    start = training.steps * merged // budget
    if training.steps - start < FEWEST_STEPS:
        raise UserError(
            f"training.steps: the cooldown would span {training.steps - start} of the schedule's {training.steps} "
            f"steps; raise training.steps to at least {-(-FEWEST_STEPS * budget // length)}"
        )
    if config.lr_scheduler.warmup_steps > start:
        raise UserError(
            f"lr_scheduler.warmup_steps: the cooldown starts at step {start} of the schedule; set warmup_steps to at "
            f"most {start}"
        )
    training.tokens = Count(budget)
    config.lr_scheduler.decay_ratio = (training.steps - start) / training.steps
    return config


def _merged_before(config: RunConfig) -> int:
    """Return the tokens at the branch point. The island's checkpoints record them, since the origin may be pruned."""
    from torchtitan_diloco.store.branch_point import SETTING, BranchPoint  # slow: imports torch

    if (record := resumed_record(config)) is not None:
        saved = record.settings.get("training", {})
        if not saved.get("cooldown_tokens"):
            raise UserError(
                f"{COOLDOWN}: this run did not start as a cooldown; give the branch another job.name"
            )
        if (config.training.cooldown_tokens or 0) < saved[
            "cooldown_tokens"
        ]:  # a file can only raise a budget
            raise UserError(
                f"{COOLDOWN}: a running cooldown cannot be shortened; set it to at least {saved['cooldown_tokens']}, "
                "or start another branch"
            )
        return int(saved["tokens"] - saved["cooldown_tokens"])
    path = config.checkpoint.initial_load_path
    if not (path and Path(path).is_dir()):
        raise Absent(
            f"{COOLDOWN}: every island needs the checkpoint or milestone in {SETTING}, and this one has "
            f"{f'no folder {path}' if path else 'none'}; copy it here"
        )
    if not (merged := BranchPoint.read(Path(path)).merged_tokens()):
        raise UserError(
            f"{COOLDOWN}: {path} is not a checkpoint or milestone of a run with a token budget; give one, or set "
            "training.steps and lr_scheduler.decay_ratio instead"
        )
    return merged
