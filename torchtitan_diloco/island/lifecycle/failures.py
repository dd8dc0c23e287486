"""Ends of training that are no defects and no mistakes of the configuration, each in one sentence: worth another start."""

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
    """What has ended training, for people; None for what may be a defect. folder: of the island."""
    refused = refused_by_disk(error)
    if refused is not None and refused.errno in FULL:
        where = refused.filename or f"{folder}"
        setting = "" if refused.filename else "job.dump_folder: "
        return RecoverableFailure(
            "disk",
            f"{setting}cannot write to {where}: the disk is full; free some space there, and this island goes on from its "
            "last checkpoint",
        )
    for cause in causes(error):
        if found := NOT_FINITE.search(str(cause)):
            return RecoverableFailure(
                "loss",
                f"the loss of step {found[1]} is not finite; this island goes on from the others' state or its last "
                "checkpoint; if it comes back to this, lower optimizer.lr or semi_sync.outer.lr, and have its node tested",
            )
    return None
