"""Name the folders that a job script needs."""

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.run import RunConfig


def folders_of(config: RunConfig) -> tuple[str, str]:
    """Return the island folder and the checkpoint folder."""
    folder = island_folder(config)
    return str(folder), str(folder / config.checkpoint.folder)
