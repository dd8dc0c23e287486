"""The protocol number, which all islands of a run, its hub and the hub's workers must share."""

from torchtitan_diloco import __version__
from torchtitan_diloco.errors import OtherRelease

PROTOCOL = 3
"""Raise this whenever a message, or the arithmetic of a slot, changes."""
UNNUMBERED = 0
"""Stands for the releases up to 0.9.0, which send no number."""


def other_release(protocol: int, version: str, *, here: str, there: str) -> OtherRelease:
    """Build the error for another protocol number. It names both releases, and the side to upgrade.

    Args:
        protocol: The other side's number.
        version: The other side's release; "" if it has not told that.
        here: This side, such as "island 1".
        there: The other side, such as "the hub".
    """
    is_behind = protocol > PROTOCOL
    theirs = version or ("a later release" if is_behind else "0.9.0 or older")
    older = here if is_behind else there
    return OtherRelease(
        f"{here} runs torchtitan-diloco {__version__} and {there} runs {theirs}, which cannot share a run; "
        f"upgrade {older} (docs/guides/upgrading.md#install-a-new-release)"
    )
