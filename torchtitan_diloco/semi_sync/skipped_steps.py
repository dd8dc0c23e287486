"""Log the inner steps that an island skips."""

import logging

from torchtitan_diloco.semi_sync.base import Setup

logger = logging.getLogger(__name__)


def log_skipped_steps(setup: Setup, step: int, target: int, reason: str) -> None:
    """Warn on the gateway if the island jumps forward from ``step`` to ``target``."""
    if target > step and setup.group.is_gateway:
        logger.warning("island %d skips steps %d to %d: %s", setup.island, step + 1, target, reason)
