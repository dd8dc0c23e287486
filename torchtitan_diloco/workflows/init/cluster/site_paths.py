"""Paths that the user gives for the sites, where ``~`` and variables such as $SCRATCH have the sites' values."""

import os

from torchtitan_diloco.config.parsing.shell_words import Undefined, UnsupportedSyntax, escape, expand


def written(given: str) -> str:
    """Return the path as a run's file holds it.

    It stays literal if it exists here under that very name, or if a shell would do more than expand it.
    """
    try:
        expand(given)
    except UnsupportedSyntax:
        return escape(given)
    except Undefined:
        pass
    return escape(given) if os.path.exists(given) else given


def here(given: str) -> str:
    """Return what the path means on this machine; "" if it needs a variable or a user that is unknown here."""
    try:
        return expand(written(given))
    except Undefined:
        return ""


def is_explicit(given: str) -> bool:
    """Return whether the text can only be a path, and not a flavor or a name on the Hugging Face Hub."""
    return given.startswith(("/", "~", "./", "../")) or "$" in given
