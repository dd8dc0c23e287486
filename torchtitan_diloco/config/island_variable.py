"""Take the island's id from the environment, since TorchTitan's entry point has no flag for it after version 0.3."""

import os
from collections.abc import Sequence

from torchtitan_diloco.config.parsing.overrides import parse_overrides
from torchtitan_diloco.errors import UserError

ISLAND = "DILOCO_ISLAND"
"""Both entry points read it. `run` and the Slurm job script remove it, because they choose each island's id themselves."""
OWN_ID = f"give this process an island.id of its own with the variable {ISLAND}"
"""The remedy for a second process of one island. A process that has been given no id is island 0."""
_ID = "island.id"


def island_setting(arguments: Sequence[str]) -> dict[str, int]:
    """Return the setting that the variable makes, or nothing if it is not set.

    Raises:
        UserError: The variable is not an id, or the command-line ``arguments`` name another island.
    """
    text = os.environ.get(ISLAND)
    if text is None:
        return {}
    if not text.isdecimal():
        raise UserError(f'{ISLAND}: "{text}" is not the id of an island; set it to a number, counted from 0')
    for override in parse_overrides(arguments):
        if override.key == _ID and not override.mistake:
            require_same_island(override.text)
    return {_ID: int(text)}


def require_same_island(given: int | str) -> None:
    """Raise UserError if the variable names another island than the ``given`` value of island.id."""
    text = os.environ.get(ISLAND, "")
    is_same = text.isdecimal() and str(given).isdecimal() and int(given) == int(text)
    if text and not is_same:
        raise UserError(f"{_ID}: is {given}, but the variable {ISLAND} is {text}; give only one of the two")
