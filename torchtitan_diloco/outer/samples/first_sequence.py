"""The first sequence that an island drew from the user's own loader. It must differ between islands."""

from typing import TypedDict

SETTING = "data.first_sequence"
RECORDED = "first_sequence"
"""The key in a model record's settings that keeps the value for later jobs."""


class FirstSequence(TypedDict):
    island: int
    digest: str
    loader_ranks: int


def is_same_data(one: FirstSequence | None, other: FirstSequence | None) -> bool:
    """Return whether two different islands began with the same sequence."""
    if not (one and other) or one["island"] == other["island"]:
        return False
    return one["digest"] == other["digest"] and one["loader_ranks"] == other["loader_ranks"]


def describe_same_data(one: FirstSequence, other: FirstSequence) -> str:
    remedy = (
        "make the loader split its data by dp_rank and dp_world_size"
        if one["loader_ranks"]
        else "set data.loader_ranks on all islands"
    )
    first, second = sorted((one["island"], other["island"]))
    return (
        f"reading different data (islands {first} and {second} draw the same batches from the loader of job.base; "
        f"{remedy}, see docs/guides/own-code.md#split-your-loaders-data)"
    )
