"""Check that a mirrored spool folder is writable and that the mirror was recently active."""

import time
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.standalone.mirror import read_outage
from torchtitan_diloco.workflows.check.preflight.paths import why_not_written
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row

LONG_S = 600.0
"""Inactivity before a warning. The mirror polls every few seconds, but the hub writes only in response to islands."""


def spool_probes(config: RunConfig) -> list[Probe]:
    spool = config.transport.dir
    if not spool:
        remedy = "name the folder that is mirrored to the hub"
        empty = Row("spool", "here", "", "fail", "transport.dir is empty", remedy)
        return [Probe("spool", "here", "", remedy, lambda until: [empty])]
    folder = Path(spool)
    writes = Probe(
        "spool", "here", spool,
        "give transport.dir as a folder that this account may write, on a file system that all nodes of the island see",
        lambda until: [_write(writes, folder)],
    )  # fmt: skip
    down = folder / "down"
    mirror = Probe(
        "spool: mirror", "in", str(down),
        "start `torchtitan-diloco mirror` on the hub's host, and for a bucket here too; "
"check its output (docs/guides/spool.md)",
        lambda until: [_mirror(mirror, down)],
    )  # fmt: skip
    return [writes, mirror]


def _write(probe: Probe, folder: Path) -> Row:
    """Check that the folder is writable, using a dotfile, which mirrors ignore."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        return probe.row("fail", f"cannot be made: {error.strerror}")
    problem = why_not_written(folder)
    return probe.row("fail" if problem else "ok", problem or "files can be written and renamed")


def _mirror(probe: Probe, down: Path) -> Row:
    """Report the last mirror activity. Files keep the hub's mtime; a folder's mtime marks the last addition or removal."""
    if outage := read_outage(down.parent):
        return probe.row("warn", f"failing for {max(0.0, time.time() - outage[0]):.0f} s: {outage[1]}")
    try:
        times = [entry.stat().st_mtime for entry in down.rglob("*") if not entry.name.startswith(".")]
        latest = max([down.stat().st_mtime, *times])
    except FileNotFoundError:
        return probe.row(
            "warn",
            "no files received yet; expected before the first island starts, otherwise the mirror has stalled",
        )
    except OSError as error:
        return probe.row("fail", f"cannot be read: {error.strerror}")
    age = max(0.0, time.time() - latest)
    seen = f"last activity {age:.0f} s ago"
    return probe.row("ok" if age < LONG_S else "warn", seen)
