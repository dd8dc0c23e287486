"""Carry a node's compiled kernels (Triton, Inductor, MIOpen) from one job to the next.

The caches are many small files, so they live on the node's local disk. Between jobs they are one archive on the shared file
system. Each node has its own, because pipeline stages compile different kernels. ``slurm/island.sbatch`` runs::

    python -m torchtitan_diloco.slurm.compile_cache {restore,save} CACHES ARCHIVE
"""

import json
import shutil
import sys
import zlib
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile

from torchtitan_diloco.util.files import files_below

MAX_BYTES = 2 << 30
"""Largest cache that is kept. Saving it delays the end of the job, and some sites' local disks are in RAM."""


def save(caches: Path, archive: Path) -> str:
    """Replace the archive atomically with the contents of ``caches``. Return a message for the log, or ""."""
    files = files_below(caches)
    if not files:
        return ""
    if sum(file.stat().st_size for file in files) > MAX_BYTES:
        archive.unlink(missing_ok=True)  # the next job starts without the kernels of earlier settings
        return f"not kept, because it exceeds {MAX_BYTES >> 30} GiB"
    archive.parent.mkdir(parents=True, exist_ok=True)
    partial = archive.with_suffix(".partial")  # a fixed name, so that killed jobs leave at most one
    try:
        with ZipFile(partial, "w", ZIP_DEFLATED, compresslevel=1, strict_timestamps=False) as packed:
            packed.comment = _torch_version()
            for file in files:
                packed.write(file, file.relative_to(caches))
        partial.replace(archive)
    finally:
        partial.unlink(missing_ok=True)
    return f"saved {len(files)} files to {archive}"


def restore(caches: Path, archive: Path) -> str:
    """Unpack the archive into the folder ``caches``. Return a message for the log, or ""."""
    if not archive.exists():
        return ""
    # Unpack into a temporary folder, so that a damaged archive or a full disk leaves no truncated kernel.
    with ZipFile(archive) as packed, TemporaryDirectory(dir=caches) as staging:
        if packed.comment != _torch_version():
            return "not restored, because it is from another version of PyTorch"
        packed.extractall(staging)
        for group in Path(staging).rglob("__grp__*.json"):
            _relocate(group, caches / group.parent.relative_to(staging))
        for entry in list(Path(staging).iterdir()):
            shutil.rmtree(caches / entry.name, ignore_errors=True)  # left by this job before a requeue
            entry.replace(caches / entry.name)
        return f"restored {len(packed.namelist())} files from {archive}"


def _relocate(group: Path, folder: Path) -> None:
    """Point Triton's list of a kernel's files at ``folder``. Its paths are absolute, and each job has its own folder."""
    record = json.loads(group.read_text())
    paths = {name: str(folder / Path(path).name) for name, path in record.get("child_paths", {}).items()}
    group.write_text(json.dumps(record | {"child_paths": paths}))


def _torch_version() -> bytes:
    return version("torch").encode()


def main(argv: Sequence[str]) -> None:
    """Run an action and log its outcome. A failure only costs a recompilation, so it does not fail the job."""
    action, caches, archive = argv
    try:
        message = {"save": save, "restore": restore}[action](Path(caches).absolute(), Path(archive))
    except (OSError, ValueError, EOFError, BadZipFile, zlib.error) as error:
        message = f"cannot {action} {archive} ({error}); kernels will be compiled again"
    if message:
        sys.stderr.write(f"compile cache: {message}\n")


if __name__ == "__main__":
    main(sys.argv[1:])
