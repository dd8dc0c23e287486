"""What each site stores beyond its checkpoints: its share of the corpora, and whether everything fits its quotas."""

import math
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from torchtitan_diloco.config.schema.ranges import PERCENTILES
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.data.divided.index import (
    EVERYTHING,
    PARTS,
    Division,
    is_divided,
    load_division,
    typical_part,
)
from torchtitan_diloco.data.reading.source_weights import stored_sequences
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.assignment import compact, expand
from torchtitan_diloco.slurm.sites.profiles import Folder, Site
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.plan import resources
from torchtitan_diloco.workflows.plan.estimate import Estimate
from torchtitan_diloco.workflows.plan.model_size import approximate_shape
from torchtitan_diloco.workflows.plan.resources import Bytes
from torchtitan_diloco.workflows.plan.scenario import Scenario, per_island
from torchtitan_diloco.workflows.plan.shares import source_shares, training_tokens

SHARE_MARGIN = 1.25
"""A site stores this many times the text that it is expected to read."""
LEAST_MARGIN = 1.1
"""What must be left of the margin once a share is rounded to whole parts."""
LARGE_BYTES = 1e11
"""Shares of an undivided corpus are proposed from this size on."""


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
    return {
        one.path: _corpus_bytes(config, one.path, one.share or EVERYTHING, tokens * part)
        for one, part in zip(config.data.sources, source_shares(config), strict=True)
    }


def _corpus_bytes(config: RunConfig, path: str, share: str, tokens: float) -> float:
    """Return the bytes of a share of a corpus, which is taken to have ``tokens`` if it is not on this machine."""
    stored = _stored_bytes(typical_part(path))
    with suppress(UserError):  # an unreadable division is estimated like an absent one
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
    with suppress(UserError, OSError):  # the corpus may be only at the sites
        return sum(record.bytes for record in load_manifest(path).files)
    return 0


@dataclass(frozen=True, slots=True)
class ShareProposal:
    """The ``share`` of the source at ``path`` for an island, its ``bytes`` at the site, and the ``current`` share."""

    island: int
    path: str
    share: str
    bytes: float
    current: str


@dataclass(frozen=True, slots=True)
class _Reading:
    """How the islands read one source.

    Attributes:
        tables, fractions: For each island, its table of the source, and the part of the corpus that it reads.
        path: The copy that this machine knows best.
        tokens: Those that all islands read.
    """

    tables: Sequence[DataSource]
    fractions: list[float]
    path: str
    tokens: float

    @classmethod
    def of(cls, tables: Sequence[DataSource], reads: Sequence[float], config: RunConfig) -> "_Reading":
        known = {
            path: training_tokens(stored_sequences(path, config.training.seq_len), config) or 0
            for path in sorted({table.path for table in tables})
        }
        path = max(known, key=known.__getitem__)
        corpus = max(known[path], sum(reads))
        return cls(tables, [read / corpus for read in reads], path, sum(reads))


def side_by_side(reads: Sequence[float], corpus: float, *divisions: Division) -> list[str]:
    """Return a share for each island that reads so many tokens of a corpus with ``corpus`` tokens.

    The shares overlap only where the corpus is too small for their margins, and then they cover all of it. With
    ``divisions``, a share grows until its whole parts are large enough in each, which matters for a corpus of few files.
    """
    total = sum(reads)
    widths = [SHARE_MARGIN * PERCENTILES * read / max(corpus, total) for read in reads]
    squeeze = PERCENTILES / max(PERCENTILES, sum(widths))
    shares = []
    grown = 0  # by which the earlier shares push this one on, if the corpus has room
    for number, width in enumerate(widths):
        first = round(squeeze * sum(widths[:number])) + (grown if squeeze == 1 else 0)
        count = max(2, math.ceil(width))  # one percentile may fall between two parts
        least = width * LEAST_MARGIN / SHARE_MARGIN
        while count < PERCENTILES and any(
            _filled_percentiles(division, _share(first, count)) < least for division in divisions
        ):
            count += 1
            grown += 1
        shares.append(_share(first, count))
    return shares


def _share(first: int, count: int) -> str:
    return compact(percentile % PERCENTILES for percentile in range(first, first + count))


def _filled_percentiles(division: Division, share: str) -> float:
    """Return the percentiles that the parts of a share really fill."""
    sizes = division.sizes
    return PERCENTILES * sum(sizes[number] for number in division.held(share)[1:]) / sum(sizes[1:])


def _expected_tokens(plan: Estimate, queued: Sequence[float]) -> list[float]:
    """Divide the run's tokens among islands that spend these parts of the time in the queue. Raises UserError."""
    if not all(0 <= fraction < 1 for fraction in queued):
        raise UserError("--queued: give fractions of the time, from 0 to below 1, such as 0.3")
    waits = per_island(queued or [0.0], len(plan.islands), "--queued")
    rates = [island.tokens * (1 - wait) for island, wait in zip(plan.islands, waits, strict=True)]
    total = plan.tokens or sum(island.tokens for island in plan.islands)
    return [total * rate / sum(rates) for rate in rates]


def propose_shares(scenario: Scenario, plan: Estimate, queued: Sequence[float] = ()) -> list[ShareProposal]:
    """Propose one share for each island, from the tokens that it is expected to read. Raises UserError.

    The result lists it for each divided source, or for all if none is divided. It suits the source of which most is read.
    A corpus that is not on this machine is taken to last for exactly one epoch. There are none unless all islands list
    the same corpora, in the same order.
    """
    tokens = _expected_tokens(plan, queued)
    views = [island.config for island in scenario.islands]
    config = views[0]
    is_alike = config.data.shared and len({len(view.data.sources) for view in views}) == 1
    if len(views) < 2 or not (is_alike and config.semi_sync.traits.shared_anchor):
        return []
    weights = [source_shares(view) for view in views]
    has_divided = any(source.has_parts for view in views for source in view.data.sources)
    readings = []
    for number, tables in enumerate(zip(*(view.data.sources for view in views), strict=True)):
        reads = [count * weight[number] for count, weight in zip(tokens, weights, strict=True)]
        if any(reads) and (not has_divided or any(table.has_parts for table in tables)):
            readings.append(_Reading.of(tables, reads, config))
    if not readings:
        return []
    fractions = [max(each.fractions[island] for each in readings) for island in range(len(views))]
    divisions = (load_division(each.path) for each in readings if is_divided(each.path))
    shares = side_by_side(fractions, 1, *divisions)
    return [
        ShareProposal(
            island.id, table.path, share, _corpus_bytes(config, each.path, share, each.tokens), table.share
        )
        for each in readings
        for island, table, share in zip(plan.islands, each.tables, shares, strict=True)
    ]


def by_island(proposals: Sequence[ShareProposal]) -> dict[int, ShareProposal]:
    """Sum the proposals of each island's sources."""
    summed: dict[int, ShareProposal] = {}
    for each in proposals:
        if earlier := summed.get(each.island):
            current = each.current if earlier.current == each.share else earlier.current
            each = replace(
                each, path=f"{earlier.path}, {each.path}", bytes=earlier.bytes + each.bytes, current=current
            )
        summed[each.island] = each
    return summed


def share_lines(proposals: Sequence[ShareProposal], *, always: bool) -> Iterator[str]:
    """Yield the proposals, if ``always`` or if the run has divided or large corpora."""
    if (
        always
        or any(each.current for each in proposals)
        or sum(each.bytes for each in proposals) > LARGE_BYTES
    ):
        for each in by_island(proposals).values():
            now = f', now "{each.current}"' if each.current not in ("", each.share) else ""
            yield f'Share of {each.path} for island {each.island}: data.share = "{each.share}" ({size(each.bytes)}){now}'
