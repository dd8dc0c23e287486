"""The first sequence that an island drew from the user's own loader, among the settings that islands compare.

Unlike any other setting, it must differ between islands. Like the model's identity, it travels in the name of a setting
whose value is None, which earlier releases take for an absent one.
"""

import re
from collections.abc import Mapping
from typing import Any

RECORDED = "first_sequence"
"""The key in a model record's settings that keeps the result of `setting_name` for later jobs."""

_NAME = re.compile(r"island (\d+) begins with the sequence (\w+) at data\.loader_ranks = (\d+)")


def setting_name(island: int, digest: str, loader_ranks: int) -> str:
    return f"island {island} begins with the sequence {digest} at data.loader_ranks = {loader_ranks}"


def same_data(mine: Mapping[str, Any], theirs: Mapping[str, Any]) -> dict[str, bool]:
    """Return one more setting, whose name is the message, if two different islands began with the same sequence."""
    one, other = (next(filter(None, map(_NAME.fullmatch, settings)), None) for settings in (mine, theirs))
    if not (one and other) or one[1] == other[1] or one.group(2, 3) != other.group(2, 3):
        return {}
    remedy = (
        "set data.loader_ranks on all islands"
        if one[3] == "0"
        else "make the loader split its data by dp_rank and dp_world_size"
    )
    first, second = sorted((int(one[1]), int(other[1])))
    return {
        f"reading different data (islands {first} and {second} draw the same batches from the loader of job.base; "
        f"{remedy}, see docs/guides/own-code.md#split-your-loaders-data)": True
    }
