"""Locate the output folders of a run."""

from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig

LAUNCH_RECORD = "run.json"
"""The file by which `run` recognizes a run folder of its own."""


def run_folder(config: RunConfig) -> Path:
    """``<job.dump_folder>/<job.name>``, as written (relative to the working directory if it is)."""
    return Path(config.job.dump_folder) / config.job.name


def island_folder(config: RunConfig) -> Path:
    """This island's folder in the run folder; TorchTitan's dump folder."""
    return run_folder(config) / f"island-{config.island.id}"


def hub_folder(config: RunConfig) -> Path:
    """The folder of the hub's durable state."""
    return Path(config.hub.dir) if config.hub.dir else run_folder(config) / "syncer"
