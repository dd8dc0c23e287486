"""Tell which optional sources a job prepares: those that the island cannot go on without, and small ones."""

from itertools import accumulate

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stages import stage_names, written_plan
from torchtitan_diloco.data.preparing.sources import is_dataset_name, named_files
from torchtitan_diloco.data.site.indexing import local_choice
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.reading import latest_event, read_state
from torchtitan_diloco.outer.history.stages import weights_after
from torchtitan_diloco.store.events import MISSING_SOURCE
from torchtitan_diloco.store.folder import IslandPaths

SMALL_BYTES = 64 << 20
"""An input up to this size is prepared sooner than a job restarts."""


def is_small(source: DataSource) -> bool:
    """Return whether a source's input is on this machine, and has at most ``SMALL_BYTES``."""
    given = source.prepare_from
    if HubFiles.parse(given) or is_dataset_name(given):
        return False
    files = named_files([given], "", whole=source.format == "file", choice=local_choice(source))
    try:
        return all(total <= SMALL_BYTES for total in accumulate(file.stat().st_size for _, file in files))
    except (UserError, OSError):  # the preparation reports that
        return False


def due_paths(config: RunConfig) -> set[str]:
    """Return the paths of the sources that the current stage reads, or of all if the island has stopped for lack of one."""
    island = IslandPaths(island_folder(config))
    state = read_state(island.path)
    if state is None:
        return set()
    paths = config.data.paths
    if state.phase == MISSING_SOURCE:
        return set(paths)
    budget = latest_event(island.events, lambda event: event["event"] == "budget")
    merged = int(budget["merged"]) if budget else 0
    begun = [stage for stage in written_plan(config) if stage.at_tokens <= merged]
    if not begun:
        return set()
    names = stage_names(config.data.sources)
    written = {name: source.weight for name, source in zip(names, config.data.sources, strict=True)}
    weights = weights_after(written, begun)
    return {path for path, name in zip(paths, names, strict=True) if weights[name]}
