"""Locate the output folders of a run."""

from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.store.folder import RunPaths


def run_folder(config: RunConfig) -> Path:
    """``<job.dump_folder>/<job.name>``, as written (relative to the working directory if it is)."""
    return Path(config.job.dump_folder) / config.job.name


def island_folder(config: RunConfig) -> Path:
    """This island's folder in the run folder; TorchTitan's dump folder."""
    return RunPaths(run_folder(config)).island(config.island.id).path


def hub_folder(config: RunConfig) -> Path:
    """The folder of the hub's durable state."""
    return Path(config.hub.dir) if config.hub.dir else RunPaths(run_folder(config)).hub
