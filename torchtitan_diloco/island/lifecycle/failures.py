"""Classify recoverable training failures: a full disk or a non-finite loss."""

import re
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.errors import FULL, causes, refused_by_disk

NOT_FINITE = re.compile(r"Loss is not finite .* at step (\d+)")
"""TorchTitan 0.3.0, ``trainer.py``."""


@dataclass(frozen=True, slots=True)
class RecoverableFailure:
    kind: str
    sentence: str


def classify_failure(error: BaseException, folder: Path) -> RecoverableFailure | None:
    """Return a message for a recoverable failure, or None for a possible bug. ``folder`` is the island's folder."""
    refused = refused_by_disk(error)
    if refused is not None and refused.errno in FULL:
        where = refused.filename or f"{folder}"
        setting = "" if refused.filename else "job.dump_folder: "
        return RecoverableFailure(
            "disk",
            f"{setting}cannot write to {where}: the disk is full; free some space there, and this island resumes from its "
            "last checkpoint",
        )
    for cause in causes(error):
        if found := NOT_FINITE.search(str(cause)):
            return RecoverableFailure(
                "loss",
                f"the loss of step {found[1]} is not finite; this island resumes from the others' state or its last "
                "checkpoint; if this recurs, lower optimizer.lr or semi_sync.outer.lr, and have the island's nodes "
                "tested",
            )
    return None
