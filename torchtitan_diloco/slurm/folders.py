"""For ``slurm/island.sbatch``: prints the folder of an island and that of its checkpoints, given the trainer's arguments.

Exits with 2 and a sentence where the configuration is wrong, before any node has started anything; with 1 where files are not
there, which another job may find.
"""

import os
import sys
from collections.abc import Sequence

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import load_config, take_config_file
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError, may_pass


def folders_of(config: RunConfig) -> tuple[str, str]:
    """Of the island of this configuration: its folder, and its checkpoints'."""
    folder = island_folder(config)
    return str(folder), str(folder / config.checkpoint.folder)


def main(arguments: Sequence[str]) -> int:
    """The exit code."""
    path = None
    try:
        path, overrides = take_config_file(list(arguments))
        config = load_config(path, overrides).with_model().one_island().config
    except UserError as error:
        sys.stderr.write("".join(f"error: {line}\n" for line in str(error).splitlines()))
        return 1 if may_pass(error) or (path and not os.access(path, os.R_OK)) else 2
    sys.stdout.write("\n".join(folders_of(config)) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
