"""What a site stores beyond its checkpoints, and whether all of it fits the site's quotas."""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.config.schema.ranges import PERCENTILES
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.divided.index import (
    EVERYTHING,
    PARTS,
    is_divided,
    load_division,
    typical_part,
)
from torchtitan_diloco.data.reading.source_weights import estimated_weights
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.assignment import expand
from torchtitan_diloco.slurm.sites.schema import Folder, Site
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.plan import resources
from torchtitan_diloco.workflows.plan.estimate import Estimate
from torchtitan_diloco.workflows.plan.model_size import approximate_shape
from torchtitan_diloco.workflows.plan.resources import Bytes
from torchtitan_diloco.workflows.plan.scenario import Scenario


@dataclass(frozen=True, slots=True)
class Storage:
    """An island's bytes beyond ``IslandEstimate.disk``.

    Attributes:
        corpora: By path. One that is not on this machine counts as one epoch of the run's tokens from it.
        rollback: What one rollback leaves that is never pruned. Discarded checkpoints give way on a full disk.
    """

    corpora: Bytes
    rollback: float


def storage(scenario: Scenario, plan: Estimate) -> list[Storage]:
    """Return the storage of each island."""
    found = []
    for island, predicted in zip(scenario.islands, plan.islands, strict=True):
        config = island.config
        # Any island may get any sample, so each holds the whole corpus, unless it has a share.
        is_alone = config.semi_sync.traits.standalone
        tokens = predicted.tokens if is_alone else plan.tokens or sum(each.tokens for each in plan.islands)
        found.append(
            Storage(_corpora(config, tokens), resources.rollback_leftovers(config, scenario.parameters))
        )
    return found


def storage_lines(stored: list[Storage]) -> Iterator[str]:
    sizes = [sum(each.corpora.values()) for each in stored]
    if len(set(sizes)) > 1:
        yield f"Corpora by site: {', '.join(map(size, sizes))}, counting one epoch of any that is not here"
    elif sizes[0]:
        yield f"Corpora at a site: up to {size(sizes[0])}, counting one epoch of any that is not here"
    if rollback := max(each.rollback for each in stored):
        yield f"A rollback leaves at a site: {size(rollback)}, and the discarded checkpoints until the disk is full"


def quota_warnings(
    scenario: Scenario, plan: Estimate, stored: list[Storage], written: Mapping[str, str]
) -> Iterator[str]:
    """Name the quotas that the corpora or a rollback exceed. ``written`` is `Resolved.written_paths`."""
    for island, predicted, extra in zip(scenario.islands, plan.islands, stored, strict=True):
        site = island.job.site
        run_folder = _folder_of(island.config.job.dump_folder, written, site)
        for folder in site.folders:
            quota = (folder.quota_gb or 0) * 1e9
            run = sum(predicted.disk.values()) if folder is run_folder else 0
            if not quota or run > quota:  # `estimate` reports the latter
                continue
            corpora = sum(n for path, n in extra.corpora.items() if _folder_of(path, written, site) is folder)
            exceeds = f"exceeds the quota of {folder.path} ({size(quota)}) at {predicted.site}"
            if run + corpora > quota:
                beside = f" beside {size(run)} in its run folder" if run else ""
                yield (
                    f"island {predicted.id} stores {size(corpora)} of corpora{beside}, which {exceeds}; begin "
                    "data.sources.path with another of the site's folders, or ask for a larger quota"
                )
            elif run and (excess := run + corpora + extra.rollback - quota) > 0:
                yield (
                    f"after a rollback, island {predicted.id} {exceeds} by {size(excess)}; delete its forks/ folder "
                    "once it has followed one (docs/guides/rollbacks.md#files-left-by-a-rollback)"
                )


def _folder_of(path: str, written: Mapping[str, str], site: Site) -> Folder | None:
    """Return the site's folder with which a path begins. Any other path is assumed to be in the first work folder."""
    plain = re.sub(r"\$\{(\w+)[^}]*\}", r"$\1", written.get(path, path))
    inside = [
        folder
        for folder in site.folders
        if Path(plain).is_relative_to(folder.path)
        or Path(path).absolute().is_relative_to(os.path.expandvars(folder.path))
    ]
    work = next((folder for folder in site.folders if folder.holds == "work"), None)
    return max(inside, key=lambda folder: len(folder.path), default=work)


def _corpora(config: RunConfig, tokens: float) -> Bytes:
    weights = estimated_weights(config)
    total = sum(weights) or 1
    return {
        one.path: corpus_bytes(config, one.path, one.share or EVERYTHING, tokens * weight / total)
        for one, weight in zip(config.data.sources, weights, strict=True)
    }


def corpus_bytes(config: RunConfig, path: str, share: str, tokens: float) -> float:
    """Return the bytes of a share of a corpus, which is taken to have ``tokens`` if it is not on this machine."""
    stored = _stored_bytes(typical_part(path))
    with suppress(UserError):
        if stored and is_divided(path):
            return load_division(path).scaled(stored, share)
    shape = approximate_shape(config)
    width = 2 if shape and shape.vocab_size <= 1 << 16 else 4
    # Every site also stores the common part.
    return (stored or width * tokens) * min(1, len(expand(share)) / PERCENTILES + 1 / PARTS)


def _stored_bytes(path: str) -> int:
    from torchtitan_diloco.data.manifest import load_manifest
    from torchtitan_diloco.data.tokens.listing import is_token_source
    from torchtitan_diloco.data.tokens.source import described_files  # slow: imports Arrow

    if is_token_source(path):
        return sum(file.size for file in described_files(path))
    with suppress(UserError, OSError):
        return sum(record.bytes for record in load_manifest(path).files)
    return 0
