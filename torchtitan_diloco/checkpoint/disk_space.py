"""Whether the checkpoints of a run fit on the disk, said when it starts and not when it is full."""

import shutil
from pathlib import Path

from torchtitan_diloco.checkpoint.commit_marker import checkpoints


def space_shortage(folder: Path, nbytes: int, keep: int, free: int | None = None) -> str:
    """What to say where ``keep`` checkpoints and the one being written do not fit; "" where they do.

    nbytes: of one, where none is there to go by. keep: 0 = all, of which one is looked for. free: bytes on the disk, which is
    asked by default. Quotas are not seen.
    """
    there = [one.seal.nbytes for one in checkpoints(folder) if one.seal]
    nbytes, held, count = there[0] if there else nbytes, sum(there), max(keep, 1) + 1
    if free is None:
        free = shutil.disk_usage(
            next(path for path in (folder, *folder.absolute().parents) if path.exists())
        ).free
    if count * nbytes <= free + held:
        return ""
    return (
        f"checkpoint.folder: {count} checkpoints of about {size(nbytes)} (checkpoint.keep_latest_k = {keep}, and one that is "
        f"written) take {size(count * nbytes)}, and there are {size(free)} free for {folder}, and {size(held)} in it "
        "already; free some space, or keep fewer"
    )


def size(nbytes: float) -> str:
    """Bytes for people, in three digits."""
    for unit, name in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB")):
        if nbytes >= unit:
            return f"{nbytes / unit:.3g} {name}"
    return f"{nbytes:.0f} bytes"
