"""Log the inner steps that an island skips."""

import logging

from torchtitan_diloco.semi_sync.base import Setup

logger = logging.getLogger(__name__)


def log_skipped_steps(setup: Setup, step: int, target: int, reason: str) -> None:
    """Warn on the gateway if the island jumps forward from ``step`` to ``target``."""
    if target > step and setup.group.is_gateway:
        logger.warning("island %d skips steps %d to %d: %s", setup.island, step + 1, target, reason)


def log_loaded_step(setup: Setup, step: int, run_step: int, new_member: bool) -> None:
    """Explain on the gateway why the island continues from the run's step instead of its own."""
    if setup.group.is_gateway and step == 0 < run_step:
        logger.warning(
            "run %s is at step %d: this island has no checkpoint, so it loads the run's state and continues from "
            "there; a new run needs another job.name",
            setup.run_id,
            run_step,
        )
    elif setup.group.is_gateway and new_member and step != run_step:
        logger.warning(
            "the run is at step %d: this island continues from there, not from step %d of its checkpoint",
            run_step,
            step,
        )
    else:
        log_skipped_steps(setup, step, run_step, "it fell behind and loaded the run's current state")
