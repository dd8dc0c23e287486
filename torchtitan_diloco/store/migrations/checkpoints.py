"""Find in the checkpoints of earlier releases what today's record elsewhere."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any


def lacks_moments(keys: Collection[str]) -> bool:
    """Return whether a checkpoint has an optimizer but none of its state, as 0.1.0 could write."""
    return {key.split(".")[1] for key in keys if key.startswith("optimizer.")} == {"param_groups"}


def key_of_lr(keys: Iterable[str]) -> str | None:
    """Return the key of ``optimizer.lr`` in the optimizer's state, which is the only place where 0.4.0 stores it."""
    return min((key for key in keys if key.endswith(".initial_lr")), default=None)


def recipients_of(description: Mapping[str, Any]) -> list[int] | None:
    """Return the ``recipients`` in a checkpoint's description.

    Before 1.0, only the outer state had the members, and only if they took turns on the shards.
    """
    members = [int(island) for island in description["outer"]["members"]]
    recipients: list[int] | None = description["own"].get("recipients", members)
    return recipients
