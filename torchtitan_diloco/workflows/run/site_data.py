"""The work of `data prepare FILE`: download, prepare and verify all that one island reads."""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import Resolved, load_again
from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.divided.index import COMMON, load_division
from torchtitan_diloco.data.reading.checks import is_retired, is_spare, unverified_corpora
from torchtitan_diloco.data.reading.samples import StandIn, is_new, open_sources, require_share, spare_sources
from torchtitan_diloco.data.site.building import Builder
from torchtitan_diloco.data.site.download import Report, download_assets
from torchtitan_diloco.data.site.progress import is_unprepared
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.assignment import compact, expand
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.inputs import absent_sources, lacks_input


class SiteData:
    """The data of one island on this machine. Creating it downloads the tokenizer. All methods raise UserError.

    Args:
        builder: Returns the `Builder` for a tokenizer and a sequence length.
    """

    def __init__(
        self, resolved: Resolved, island: int, builder: Callable[[str, int], Builder], report: Report
    ) -> None:
        config = for_island(resolved.config, island)
        require_expanded(config, ["model.hf_assets_path", "data.sources"])
        findings.require_no_errors(findings.check(resolved, findings.BEFORE_PREPARING, island=island))
        if absent := next(absent_sources(config), None):
            raise UserError(absent)
        download_assets(config, report)
        # The path of a corpus may depend on the tokenizer.
        self._resolved = load_again(resolved, resolved.defaults)
        self.config = config = for_island(self._resolved.config, island)
        self._sources = [source for source in config.data.sources if not self._is_left_out(source)]
        self._builder = builder(config.model.hf_assets_path, config.training.seq_len)

    def _builder_for(self, source: DataSource) -> Builder:
        """Equal input files pass only for a source that the run has already had here, as after a purge."""
        is_unseen = spare_sources(self.config).get(source.path, {}).get("digest") == ""
        return replace(self._builder, accepts_copies=not (is_unseen or is_new(self.config)))

    def _is_left_out(self, source: DataSource) -> bool:
        """Return whether a source is retired, or optional and its input has yet to arrive."""
        is_awaited = source.prepare_from and is_spare(self.config, source) and lacks_input(source)
        return bool(is_awaited) or is_retired(self.config, source)

    def is_ready(self) -> bool:
        """Return whether nothing is left that takes long."""
        return not any(map(is_unprepared, self._sources)) and not any(unverified_corpora(self.config))

    def fetch(self) -> None:
        """Download the inputs, so that `prepare` can run without a connection."""
        for source in self._sources:
            require_share(source)
            self._builder.fetch(source)

    def prepare(self) -> dict[str, str]:
        """Make and verify all sources as a job would, and return their digests by path."""
        self.fetch()
        unprepared = list(filter(is_unprepared, self._sources))
        # Each task of an array goes on to all that is left, so any task's success means that the data is ready.
        for source in (*self._own_work(), *unprepared):
            self._builder_for(source).build(source)
        opened = open_sources(self.config)
        island = self.config.island.id
        findings.require_no_errors(findings.check(self._resolved, findings.AFTER_PREPARING, island=island))
        with suppress(OSError, UserError):  # the island's folder may be on other nodes only
            IslandPaths(island_folder(self.config)).preparing.unlink()
        return {path: samples.digest for path, samples in opened.items() if not isinstance(samples, StandIn)}

    def _own_work(self) -> Iterator[DataSource]:
        """Yield the sources, or the pieces of their shares, with which this task of a Slurm array begins."""
        tasks = int(os.environ.get("SLURM_ARRAY_TASK_COUNT", "1"))
        task = int(os.environ.get("SLURM_ARRAY_TASK_ID", "0")) % tasks
        # The tasks number the sources alike, whatever is ready when each of them starts.
        for number, source in enumerate(self._sources if tasks > 1 else ()):
            if not is_unprepared(source):
                continue
            if source.has_parts:
                self._builder_for(source).ensure_index(source)
                percentiles = expand(source.share)
                own = percentiles[len(percentiles) * task // tasks : len(percentiles) * (task + 1) // tasks]
                if load_division(source.path).held(compact(own)) != [COMMON]:
                    yield replace(source, share=compact(own))
            elif number % tasks == task:
                yield source
