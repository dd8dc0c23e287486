"""Locate the output folders of a run."""

from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.store.pins import is_stored_state, pin_of


def run_folder(config: RunConfig) -> Path:
    """``<job.dump_folder>/<job.name>``, as written (relative to the working directory if it is)."""
    return Path(config.job.dump_folder) / config.job.name


def island_folder(config: RunConfig) -> Path:
    """This island's folder in the run folder; TorchTitan's dump folder."""
    return RunPaths(run_folder(config)).island(config.island.id).path


def follow_pin(config: RunConfig) -> None:
    """Point ``checkpoint.initial_load_path`` at the island's pin, if the origin's run has pruned the original."""
    origin = config.checkpoint.initial_load_path
    if origin and not is_stored_state(origin):
        with suppress(ValueError):  # other checks report a path that cannot be encoded
            if is_stored_state(pinned := pin_of(island_folder(config), origin)):
                config.checkpoint.initial_load_path = str(pinned)


def hub_folder(config: RunConfig) -> Path:
    """The folder of the hub's durable state."""
    return Path(config.hub.dir) if config.hub.dir else RunPaths(run_folder(config)).hub
