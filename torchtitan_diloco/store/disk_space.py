"""Check whether a run's checkpoints fit on the disk."""

import shutil
from pathlib import Path

from torchtitan_diloco.errors import Finding
from torchtitan_diloco.store.commit_marker import checkpoints
from torchtitan_diloco.util.files import nearest_there
from torchtitan_diloco.util.units import size

SAVE_MARGIN = 1.2
LOG_BYTES = 64e6
"""Space that is asked for beyond a save, for logs."""


def space_shortage(folder: Path, nbytes: int, keep: int, free: int | None = None) -> str:
    """Return a warning if ``keep`` checkpoints plus one in progress do not fit, else "". Quotas are not checked.

    Args:
        nbytes: Estimated checkpoint size, used if no checkpoint exists.
        keep: Number retained; 0 (all) counts as one.
        free: Free bytes; queried from the file system by default.
    """
    there = [one.seal.nbytes for one in checkpoints(folder) if one.seal]
    nbytes, held, count = there[0] if there else nbytes, sum(there), max(keep, 1) + 1
    if free is None:
        free = shutil.disk_usage(nearest_there(folder)).free
    if count * nbytes <= free + held:
        return ""
    return Finding(
        f"checkpoint.folder: {count} checkpoints of about {size(nbytes)} (checkpoint.keep_latest_k = {keep}, and one "
        f"being written) take {size(count * nbytes)}, but there are {size(free)} free for {folder}, besides the "
        f"{size(held)} in its checkpoints",
        "free some space, or keep fewer checkpoints",
    )


def little_space(folder: Path, free: float, save_bytes: int, setting: str) -> str:
    """Return a warning if the ``free`` bytes leave little margin for a save of ``save_bytes``, else ""."""
    if free >= SAVE_MARGIN * save_bytes + LOG_BYTES:
        return ""
    need = f", and a save takes {size(save_bytes)}" if save_bytes else ""
    return f"little disk space: {size(free)} are left for {folder} ({setting}){need}; free some space"
