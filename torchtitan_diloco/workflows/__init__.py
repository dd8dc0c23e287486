"""The work of the commands. From the lowest layer up: `plan`, `export`, `check`, `run` and `init`."""
