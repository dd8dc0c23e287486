"""Convert TorchTitan's configuration errors into user errors."""

from collections.abc import Iterator
from contextlib import contextmanager

from torchtitan_diloco.errors import UserError


@contextmanager
def refused_by_torchtitan(section: str = "") -> Iterator[None]:
    """Re-raise validation errors of TorchTitan's dataclasses as `UserError`, keeping their message."""
    ours = {"profiler": "profiling", "validator": "validation", "checkpointer": "checkpoint"}.get(
        section, section
    )
    try:
        yield
    except (ValueError, AssertionError, ImportError, NotImplementedError) as e:
        text = f"[{ours}]: {e}" if ours and "." not in ours else f"{ours}: {e}" if ours else str(e)
        raise UserError(f"{text} (refused by TorchTitan)") from e
