"""Check disk space and quotas for checkpoints, and the site's purge policy."""

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import psutil

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.state_size import checkpoint_size
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.slurm.sites.profiles import Profile
from torchtitan_diloco.slurm.sites.schema import Folder, Site
from torchtitan_diloco.store.disk_space import space_shortage
from torchtitan_diloco.store.folder import MILESTONES
from torchtitan_diloco.store.milestones import milestones
from torchtitan_diloco.util.paths import nearest_there
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row, output_of
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.resources import island_milestones


def disk_space_probe(config: RunConfig) -> Probe:
    """Check space for ``checkpoint.keep_latest_k`` checkpoints plus the one being written."""
    folder = island_folder(config) / config.checkpoint.folder
    one = int(checkpoint_size(config, parameter_count(config)))
    remedy = "ask for a larger quota, keep fewer checkpoints, or set job.dump_folder to a folder elsewhere"

    def look(until: float) -> list[Row]:
        if not config.checkpoint.enable:
            seen = "checkpoints are disabled: a job loses its progress at its walltime"
            return [probe.row("warn", seen, "set checkpoint.enable = true")]
        there = nearest_there(folder)
        free, limits = shutil.disk_usage(there).free, list(left_by_quota(there))
        left = min([free, *limits])
        known = "" if limits else "; only Lustre quotas are checked"
        kept = sum(one.nbytes for one in milestones(folder / MILESTONES))
        reserved = max(0, sum(island_milestones(config, parameter_count(config)).values()) - kept)
        if reserved:
            left, known = max(0, left - reserved), f", after {size(reserved)} for milestones{known}"
        if lacking := space_shortage(folder, one, config.checkpoint.keep_latest_k, int(left)):
            return [probe.row("fail", Finding.of(lacking).message + known)]
        return [probe.row("ok", f"{size(left)} left{known}")]

    probe = Probe("room", "here", str(folder), remedy, look)
    return probe


def left_by_quota(folder: Path) -> Iterator[float]:
    """Yield the bytes left under each Lustre quota (user, group, project); nothing on other file systems."""
    mounts = {part.mountpoint: part.fstype for part in psutil.disk_partitions(all=True)}
    mount = next(str(place) for place in (folder, *folder.parents) if str(place) in mounts)
    if mounts[mount] != "lustre":
        return
    project = output_of(["lfs", "project", "-d", str(folder)]).split()[:1]
    accounts = [("-u", str(os.getuid())), ("-g", str(folder.stat().st_gid)), ("-p", *project)]
    for account in accounts:
        if account[1:] and account[1] != "0":
            # The mount may be on its own line; inexact numbers are in brackets.
            output = output_of(["lfs", "quota", "-q", *account, mount]).replace(mount, "", 1)
            numbers = [int(number) for number in re.findall(r"(?<!\S)\[?(\d+)\]?\*?(?!\S)", output)[:3]]
            if len(numbers) == 3 and (limit := numbers[2] or numbers[1]):
                yield max(0, limit - numbers[0]) * 1024


def purge_probe(config: RunConfig, profile: Profile) -> Probe:
    """Warn if the run folder or a corpus is in a location that the site purges."""
    site = profile.site
    kept = [place.path for place in site.folders if place.purge_days is None and place.holds == "work"]
    remedy = f"keep them {' or '.join(kept) or 'on permanent storage'}; a job can wait in the queue for longer than that"
    paths = [str(island_folder(config).parent), *config.data.paths]

    def look(until: float) -> list[Row]:
        found = {path: place for path in paths if (place := purged(Path(path), site))}
        rows = [
            Row(
                "deletion", "here", path, "warn",
                f"{profile.name} deletes files in {place.path} after {place.purge_days} days", remedy,
            )
            for path, place in found.items()
        ]  # fmt: skip
        return rows or [probe.row("ok", f"not where {profile.name} is known to delete files")]

    probe = Probe("deletion", "here", paths[0], remedy, look)
    return probe


def purged(path: Path, site: Site) -> Folder | None:
    """Return the site folder that contains ``path``, if it is purged."""
    roots = [(Path(os.path.expandvars(folder.path)), folder) for folder in site.folders]
    real = path.resolve()
    above = [(root, f) for root, f in roots if root.is_absolute() and real.is_relative_to(root.resolve())]
    _, folder = max(above, key=lambda found: len(found[0].parts), default=(None, None))
    return folder if folder and folder.purge_days else None
