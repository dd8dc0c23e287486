"""Print the island and checkpoint folders for the job scripts of releases before 0.4, given the trainer's arguments.

Runs before any node starts a trainer. Exits with 2 for an invalid configuration, and with 1 for missing files, which a
later job may find.
"""

import os
import sys
from collections.abc import Sequence

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import load_config, take_config_file
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError, may_pass


def folders_of(config: RunConfig) -> tuple[str, str]:
    """Return the island folder and the checkpoint folder."""
    folder = island_folder(config)
    return str(folder), str(folder / config.checkpoint.folder)


def main(arguments: Sequence[str]) -> int:
    """Print both folders and return the exit code."""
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
