"""The work of `data prepare FILE`: download, prepare and verify all that one island reads."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import Resolved, load_again
from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.divided.index import COMMON, load_division
from torchtitan_diloco.data.reading.checks import is_retired, is_spare, unverified_corpora
from torchtitan_diloco.data.reading.samples import (
    StandIn,
    is_new,
    is_optional,
    open_sources,
    require_share,
    spare_sources,
)
from torchtitan_diloco.data.site.building import Builder
from torchtitan_diloco.data.site.download import Report
from torchtitan_diloco.data.site.due_sources import due_paths
from torchtitan_diloco.data.site.indexing import (
    QUICK_BYTES,
    check_divided_input,
    has_local_index,
    input_changes,
)
from torchtitan_diloco.data.site.model_assets import download_assets
from torchtitan_diloco.data.site.progress import Group, is_unprepared
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.assignment import compact, expand
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.inputs import absent_sources, lacks_input


class SiteData:
    """The data of one island on this machine. Creating it downloads the tokenizer. All methods raise UserError.

    Args:
        builder: Returns the `Builder` for a tokenizer and a sequence length.
        only: The one group to work on; None = both.
    """

    def __init__(
        self,
        resolved: Resolved,
        island: int,
        builder: Callable[[str, int], Builder],
        report: Report,
        only: Group | None = None,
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
        self._paths = IslandPaths(island_folder(config))
        self._only = only
        self._later = self._later_sources()

    @property
    def groups(self) -> list[Group]:
        """The groups to work on, in order. The one for later needs a source, or a failure to clear."""
        if self._only:
            return [self._only]
        return ["now", "later"] if self._later or self._paths.preparing_later.exists() else ["now"]

    def _later_sources(self) -> list[DataSource]:
        """Return the optional sources, except for those that the run is known to read by now."""
        spare = spare_sources(self.config)
        optional = [source for source in self._sources if is_optional(spare, source.path)]
        if not optional or self._only == "later":  # a queued job keeps the sources that have become due
            return optional
        due = due_paths(self.config)
        return [source for source in optional if source.path not in due]

    def _builder_for(self, source: DataSource) -> Builder:
        """A source that the run has already had here keeps its index, and passes with equal files, as after a purge."""
        is_fresh = self._is_unseen(source) or is_new(self.config)
        return replace(self._builder, accepts_copies=not is_fresh, renews=is_fresh)

    def _is_unseen(self, source: DataSource) -> bool:
        """Return whether a source is optional, and no job has had it here."""
        return not source.weight and spare_sources(self.config).get(source.path, {}).get("digest") == ""

    def _is_left_out(self, source: DataSource) -> bool:
        """Return whether a source is retired, or optional and its input has yet to arrive."""
        is_awaited = source.prepare_from and is_spare(self.config, source) and lacks_input(source)
        return bool(is_awaited) or is_retired(self.config, source)

    def _config_of(self, group: Group) -> RunConfig:
        """Return the settings with only the sources of a group."""
        sources = [one for one in self.config.data.sources if (one in self._later) == (group == "later")]
        return replace(self.config, data=replace(self.config.data, sources=sources))

    def _sources_of(self, group: Group) -> list[DataSource]:
        return [source for source in self._config_of(group).data.sources if source in self._sources]

    def is_ready(self, group: Group) -> bool:
        """Return whether nothing is left that takes long."""
        for source in self._sources_of(group):
            if self._builder_for(source).is_pending(source):
                return False
            if has_local_index(source) and is_new(self.config) and input_changes(source, QUICK_BYTES).unread:
                return False
        return not any(unverified_corpora(self._config_of(group)))

    def fetch(self, group: Group) -> None:
        """Download the inputs, so that `prepare` can run without a connection."""
        if group == "later":
            with suppress(OSError):  # without the island's folder, no job is about to start
                self._paths.preparing_later.touch()
        for source in self._sources_of(group):
            require_share(source)
            self._builder_for(source).fetch(source)

    def prepare(self, group: Group) -> dict[str, str]:
        """Make and verify a group's sources as a job would, and return their digests by path."""
        self.fetch(group)
        sources = self._sources_of(group)
        pending = [source for source in sources if self._builder_for(source).is_pending(source)]
        # Each task of an array goes on to all that is left, so any task's success means that the data is ready.
        for source in (*self._own_work(sources), *pending):
            self._builder_for(source).build(source)
        for source in (one for one in sources if one.has_parts and not one.weight):  # a job skips these
            check_divided_input(source, is_new_run=self._is_unseen(source))
        opened = open_sources(self._config_of(group))
        if group == "now":
            island = self.config.island.id
            findings.require_no_errors(
                findings.check(self._resolved, findings.AFTER_PREPARING, island=island)
            )
        with suppress(OSError):  # the island's folder may be on other nodes only
            (self._paths.preparing if group == "now" else self._paths.preparing_later).unlink()
        return {path: samples.digest for path, samples in opened.items() if not isinstance(samples, StandIn)}

    def _own_work(self, sources: Sequence[DataSource]) -> Iterator[DataSource]:
        """Yield the sources, or the pieces of their shares, with which this task of a Slurm array begins."""
        tasks = int(os.environ.get("SLURM_ARRAY_TASK_COUNT", "1"))
        task = int(os.environ.get("SLURM_ARRAY_TASK_ID", "0")) % tasks
        # The tasks number the sources alike, whatever is ready when each of them starts.
        for number, source in enumerate(sources if tasks > 1 else ()):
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
