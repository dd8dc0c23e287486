"""The defaults of the runs that began before 1.0, which did not store theirs."""

import json
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from torchtitan_diloco.outer.buffers import AVERAGED_BUFFERS

RECORDED = "defaults"
"""The key of a run's defaults in the settings of a model record."""

_BY_EDITION = (
    "data.assignment",
    "data.held_out",
    "semi_sync.apply",
    "semi_sync.codec.wire",
    "semi_sync.decoupled.max_staleness",
    "semi_sync.found",
    "semi_sync.keep_pace",
    "semi_sync.outer.adaptive",
    "semi_sync.outer.fade_ratio",
    "semi_sync.outer.lr",
    "semi_sync.outer.momentum",
)
"""The keys whose defaults depended on the edition. The value that a run has recorded stands in for its default."""

_HAS_UNKNOWN_EDITION = "has_unknown_edition"
"""Marks the defaults from a hub that has no milestone yet. Its state does not name the run's edition."""

Settings = Mapping[str, Any]


@cache
def edition_1() -> dict[str, Any]:
    """Return the defaults of 0.9.0 without an edition, by dotted key. The file never changes."""
    return dict(json.loads(Path(__file__).with_name("edition_1.json").read_bytes()))


def edition_1_for(*, is_adaptive: bool) -> dict[str, Any]:
    """Like `edition_1`, for a file that may have turned the adaptive outer step on."""
    adaptive = {"semi_sync.outer.lr": 0.8, "semi_sync.outer.momentum": 0.3}
    return edition_1() | (adaptive if is_adaptive else {})


def resolved_choices(recorded: Settings) -> dict[str, Any]:
    """Return the keys that were once "auto" or fixed, as a run with these recorded settings had them.

    A record that lacks one of them is older than the choice.
    """
    flat = _dotted(recorded)
    has_blocks = flat.get("data.held_out_from") == "blocks" or flat.get("data.held_out") == 0
    encoding = flat.get("training.chat_encoding", "torchtitan")
    is_installed = flat.get("model.flavor_version") == "installed"
    return {
        "data.held_out_from": "blocks" if has_blocks else "end",
        "training.chat_encoding": "torchtitan" if encoding == "torchtitan" else "transformers",
        "model.flavor_version": "installed" if is_installed else "0.3",
        "model.hf_behavior": flat.get("model.hf_behavior", "0.9"),
    }


def defaults_of(
    recorded: Settings, compared: Settings, *, outer: Settings | None = None, has_hub: bool = False
) -> dict[str, Any]:
    """Return the defaults that a run of any release began with.

    Args:
        recorded: The settings in its model record; empty without one.
        compared: The settings in its hub's state, by dotted key; empty at an island.
        outer: The ``outer.json`` of an island's checkpoint.
        has_hub: Whether a hub holds the model. ``compared`` implies that.
    """
    if RECORDED in recorded:
        return dict(recorded[RECORDED])
    stored = _dotted(recorded) | dict(compared)
    values = edition_1() | resolved_choices(stored)
    values |= {key: stored[key] for key in _BY_EDITION if key in stored}
    if stored.get("job.edition") == 2:
        values = _of_edition_2(values, has_hub=has_hub or bool(compared))
    elif compared and not recorded:
        values[_HAS_UNKNOWN_EDITION] = True
    is_gossip = stored.get("semi_sync.method") == "gossip" or "gossip" in (outer or {})
    if is_gossip or not _averages_buffers(compared, outer or {}):
        values["island.buffers"] = "outer_step"
    return values


def with_edition_of_file(defaults: Settings, edition: int | None) -> dict[str, Any]:
    """Complete a run's defaults with the ``edition`` that its file names, if what the run has stored does not tell it."""
    values = dict(defaults)
    is_unknown = values.pop(_HAS_UNKNOWN_EDITION, False)
    if is_unknown and edition == 2:
        values = _of_edition_2(values, has_hub=True)
    return values


def _of_edition_2(values: Settings, *, has_hub: bool) -> dict[str, Any]:
    """Correct the defaults that islands do not compare. Those of [validation] followed from the file, as they still do."""
    others = {key: value for key, value in values.items() if not key.startswith("validation.")}
    return others | {"checkpoint.keep_latest_k": 2 if has_hub else 3, "data.sources.bos": "auto"}


def _averages_buffers(compared: Settings, outer: Settings) -> bool:
    """An island that has yet to commit a slot is not bound to the rule before 0.9.0."""
    if compared:
        return AVERAGED_BUFFERS in compared
    has_committed = any(fragment["version"] for fragment in outer.get("outer", {}).get("fragments", ()))
    return "averaged_buffers" in outer.get("own", ()) or not has_committed


def _dotted(tables: Settings, prefix: str = "") -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, value in tables.items():
        found |= _dotted(value, f"{prefix}{name}.") if isinstance(value, dict) else {prefix + name: value}
    return found
