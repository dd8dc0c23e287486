"""Tell from an island's own files which of its optional sources it cannot go on without."""

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stages import plan_of, stage_names
from torchtitan_diloco.observe.reading import latest_event, read_state
from torchtitan_diloco.store.events import MISSING_SOURCE
from torchtitan_diloco.store.folder import IslandPaths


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
    begun = [stage for stage in plan_of(config) if stage["at_tokens"] <= merged]
    weights = begun[-1]["weights"] if begun else {}
    return {path for path, name in zip(paths, stage_names(paths), strict=True) if weights.get(name)}
