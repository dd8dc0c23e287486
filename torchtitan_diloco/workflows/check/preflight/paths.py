"""Check from this machine that a run's inputs exist, and that its folder is writable, large enough and not purged."""

import contextlib
import os
import re
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from tempfile import mkstemp

import psutil

from torchtitan_diloco.assets import PREFIX
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.catalog import lacks_tokenizer_files, own_component
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import TEST_SET, is_dataset
from torchtitan_diloco.config.state_size import checkpoint_size
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.errors import Finding, os_reason
from torchtitan_diloco.slurm.sites.profiles import Folder, Profile, Site
from torchtitan_diloco.store.disk_space import space_shortage
from torchtitan_diloco.store.folder import MILESTONES
from torchtitan_diloco.store.milestones import list_milestones
from torchtitan_diloco.util.files import nearest_there
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row, output_of
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.resources import island_milestones

BRING = "copy it here (`torchtitan-diloco data push`), or correct the path"


def place_probes(config: RunConfig) -> list[Probe]:
    """Build the path probes for the island configured by ``config``."""
    probes = [] if lacks_tokenizer_files(config) else [_tokenizer(config)]
    probes += [_corpus(config, i) for i in range(len(config.data.sources))]
    # Only the user's own loader knows what its dataset and its path mean.
    is_known = not (config.data.sources or own_component(config, "dataloader"))
    for build, path in (
        (partial(_initial_checkpoint, config), config.checkpoint.initial_load_path),
        (_dataset_files, config.training.dataset_path if is_known else None),
    ):
        if path and "://" not in path and not path.startswith(PREFIX):
            probes.append(build(path))
    if is_known and not config.training.dataset_path and is_dataset(config.training.dataset):
        probes.append(_dataset(config.training.dataset))
    return [*probes, _run_folder(config)]


def why_not_written(folder: Path) -> str:
    """Write, sync and rename a test file as a run does. Return the failure reason, or "" on success."""
    made = name = None
    try:
        # Other nodes try this at the same moment.
        descriptor, made = mkstemp(prefix=".preflight-", dir=folder)
        with open(descriptor, "wb") as file:
            file.write(b"preflight\n")
            file.flush()
            os.fsync(file.fileno())
        name = f"{made}.renamed"
        os.replace(made, name)
        return "" if Path(name).read_bytes() == b"preflight\n" else "a test file was corrupted when read back"
    except OSError as error:
        return f"cannot be written: {os_reason(error).lower()}"
    finally:
        for path in filter(None, (made, name)):
            with contextlib.suppress(OSError):  # one of the two names no longer exists
                os.unlink(path)


def _tokenizer(config: RunConfig) -> Probe:
    path = config.model.hf_assets_path

    def look(until: float) -> list[Row]:
        tokenizer_folder(path)
        return [probe.row("ok", "found")]

    probe = Probe("tokenizer", "here", path, BRING, look)
    return probe


def _corpus(config: RunConfig, number: int) -> Probe:
    """Check a corpus by file sizes only; reading its contents would take too long."""
    source = config.data.sources[number]
    setting = f"data.sources[{number}].path"

    def look(until: float) -> list[Row]:
        # Import within the probe's time limit: imports can be slow on a shared file system.
        from torchtitan_diloco.data.divided.parts import checked_parts
        from torchtitan_diloco.data.manifest import verify_sizes
        from torchtitan_diloco.data.preparing.sources import check_fits
        from torchtitan_diloco.data.reading.checks import is_spare, optional_source_warning
        from torchtitan_diloco.data.site.progress import is_unprepared
        from torchtitan_diloco.data.tokens.listing import reads_token_files
        from torchtitan_diloco.data.tokens.source import TokenSource

        if warning := optional_source_warning(config, number):
            return [probe.row("warn", warning.message, warning.remedy)]
        if is_spare(config, source):
            return [probe.row("ok", "its weight is 0, so a job can start without its files")]
        if is_unprepared(source):
            seen = f"the first job prepares it from {source.prepare_from}, while its GPUs wait"
            return [probe.row("warn", seen, "run `torchtitan-diloco data prepare` first")]
        path = Path(source.path)
        if source.share:
            parts = checked_parts(path, source.share, setting)
            return [probe.row("ok", f"the {len(parts)} parts of its share, no missing or foreign files")]
        if reads_token_files(source):
            files = TokenSource(path, setting).describe()
            tokens = sum(file.tokens for file in files)
            return [probe.row("ok", f"{tokens} tokens in {len(files)} file(s), none truncated")]
        manifest = verify_sizes(path, setting=setting)
        check_fits(manifest, path, config.model.hf_assets_path, source.row_length(config.training.seq_len))
        nbytes = size(sum(record.bytes for record in manifest.files))
        return [probe.row("ok", f"{nbytes}, no truncated files; digest {manifest.digest[:12]}")]

    probe = Probe("corpus", "here", source.path, BRING, look)
    return probe


def _dataset(name: str) -> Probe:
    """Check the dataset of TorchTitan's own loader, which is used when no corpus is configured."""
    remedy = "name a corpus in [[data.sources]], made with `torchtitan-diloco data prepare`"

    def look(until: float) -> list[Row]:
        if name.lower() != "c4_test":
            return [probe.row("warn", "it is downloaded while the island trains")]
        there = Path(TEST_SET).exists()
        return [probe.row("ok" if there else "fail", "found" if there else f"no {TEST_SET} is here")]

    probe = Probe("dataset", "here", name, remedy, look)
    return probe


def _initial_checkpoint(config: RunConfig, path: str) -> Probe:
    """Look for the files only, since every node does so. The findings on the first node read their headers."""

    def look(until: float) -> list[Row]:
        from torchtitan_diloco.titan.checkpoint.initial_tensors import require_checkpoint

        if resumed_record(config):
            return [probe.row("ok", "not needed, since the island has its own checkpoint")]
        if not os.path.exists(path):
            return [probe.row("fail", "not found")]
        require_checkpoint(Path(path), config.checkpoint.initial_load_in_hf)
        return [probe.row("ok", "found")]

    probe = Probe("initial checkpoint", "here", path, BRING, look)
    return probe


def _dataset_files(path: str) -> Probe:
    def look(until: float) -> list[Row]:
        there = Path(path).exists()
        return [probe.row("ok" if there else "fail", "found" if there else "not found")]

    probe = Probe("dataset", "here", path, BRING, look)
    return probe


def _run_folder(config: RunConfig) -> Probe:
    folder = island_folder(config)
    remedy = (
        "set job.dump_folder to a folder that this account may write, and that all nodes of the island see"
    )

    def look(until: float) -> list[Row]:
        there = nearest_there(folder)
        problem = why_not_written(there) if there.is_dir() else f"{there} is a file"
        return [probe.row("fail", problem)] if problem else [probe.row("ok", "files can be written there")]

    probe = Probe("run folder", "here", str(folder), remedy, look)
    return probe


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
        free = shutil.disk_usage(there).free
        limits = list(left_by_quota(there))
        left = min([free, *limits])
        known = "" if limits else "; only Lustre quotas are checked"
        kept = sum(one.nbytes for one in list_milestones(folder / MILESTONES))
        reserved = max(0, sum(island_milestones(config, parameter_count(config)).values()) - kept)
        if reserved:
            left = max(0, left - reserved)
            known = f", after {size(reserved)} for milestones{known}"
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
