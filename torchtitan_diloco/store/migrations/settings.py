"""Migrate the settings and defaults of the runs that began before 1.0.

Those runs did not store their defaults, so these are derived from the run's edition. Their settings are in model records,
in a hub's run spec and in the file that `init` wrote.
"""

import json
import re
from collections.abc import Mapping
from functools import cache
from math import prod
from pathlib import Path
from typing import Any

from torchtitan_diloco.outer.buffers import AVERAGED_BUFFERS

Settings = Mapping[str, Any]

RECORDED_DEFAULTS = "defaults"
"""The key of a run's defaults in the settings of a model record."""

_BEFORE_THE_KEY = {
    "data.mixing": "by_lease",
    "data.temperature": None,
    "data.max_epochs": None,
    "data.origin_seq_len": None,
    "data.origin_positions": None,
}
"""The kept keys that are newer than 1.0.0, with the values that describe a run which has stored none."""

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

_FIRST_SEQUENCE = re.compile(r"island (\d+) begins with the sequence (\w+) at data\.loader_ranks = (\d+)")

_OMITTED = {
    "model": "dim n_heads n_kv_heads head_dim ffn_dim rope_theta rope_scaling norm_eps max_seq_len tie_embeddings "
    "expert_bias freeze",
    "training": "tokens",
    "data": "assignment loader_ranks held_out",
    "semi_sync": "apply keep_pace",
    "semi_sync.outer": "adaptive fade_ratio beta2 eps weight_decay",
    "semi_sync.merge": "rules ties_density dare_drop iso_c_block device consensus",
    "semi_sync.codec": "error_decay result result_feedback",
    "semi_sync.optimizer_state": "exp_avg exp_avg_sq wire",
    "semi_sync.decoupled": "quorum grace staleness_discount max_staleness apply replay",
    "semi_sync.gossip": "mix1 mix2 mix2_subset mix2_fraction js_probe_every js_threshold wait_s",
}
"""Section -> the keys that were absent while they had the value of ``edition_1``."""

_RENAMED = {
    "data manifest": "data.manifest",
    "the model's parameters": "model.fingerprint",
    "the frozen parameters (start all islands from the same weights, or set island.exchange_frozen on all)": (
        "model.frozen_checksum"
    ),
    "the hash routing tables (give all islands the same checkpoint.initial_load_path)": "model.hash_routing",
    "the rounding of RDA in release 0.3.0": "replay.unfused_rda",
    'the chat encoding (None = training.chat_encoding "torchtitan", as before 0.4.0)': "training.chat_encoding",
    'the setting data.held_out_from (None = "end", as before 0.6.0)': "data.held_out_from",
}
_IDENTITY = "the model's identity is "
_BUFFERS = 'the averaged buffers (None = island.buffers "outer_step", as before 0.9.0)'
_DROPPED = ("the arithmetic of slots", "the feature ", "semi_sync.guard.")
"""Prefixes of the keys that are no longer compared."""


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
    if RECORDED_DEFAULTS in recorded:
        return with_later_keys(recorded[RECORDED_DEFAULTS])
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
    return with_later_keys(values)


def with_later_keys(defaults: Settings) -> dict[str, Any]:
    """Complete the defaults that a run has stored, if it has any, with the keys that its release did not have."""
    return _BEFORE_THE_KEY | dict(defaults) if defaults else {}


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


def migrate_record_settings(stored: Settings) -> dict[str, Any]:
    """Return the settings in a model record of format 1 in today's form."""
    settings = dict(stored)
    if sentence := settings.get("first_sequence"):
        settings["first_sequence"] = _first_sequence_of(sentence)
    return settings


def _first_sequence_of(sentence: str) -> dict[str, Any] | None:
    """Return the ``FirstSequence`` that a sentence describes, if it describes one."""
    found = _FIRST_SEQUENCE.fullmatch(sentence)
    return {"island": int(found[1]), "digest": found[2], "loader_ranks": int(found[3])} if found else None


def migrate_terms(stored: Settings) -> dict[str, Any]:
    """Return the JSON of a ``RunSpec``, without its defaults, from a hub's state.json or milestone.

    Releases before 1.0 left out newer settings at their defaults, used sentences as keys, and wrapped the layout so that
    still older hubs would reject it. Raises ValueError, KeyError or TypeError if the spec is malformed.
    """
    layout = dict(stored)
    for wrapper in ("requires", "budgeted", "with_result_encoding"):
        layout |= layout.get(wrapper, {})
    tensors = layout.get("tensors") or layout.get("tensors_with_chosen_moments", [])
    sizes = [sum(prod(shape) for _, shape in fragment) for fragment in tensors]
    features = [dict(feature) for feature in layout.get("features", ())]
    return {
        "run_id": stored["run_id"],
        "settings": migrate_settings(dict(stored["settings"])),
        "sizes": sizes or layout["sizes"],
        "tensors": tensors,
        "buffers": layout.get("buffers", []),
        "hand_over": stored["hand_over"],
        "package": next((feature["package"] for feature in features if "package" in feature), ""),
    }


def migrate_settings(stored: Settings) -> dict[str, Any]:
    """Return the settings that an island with the same values compares today."""
    omitted = (f"{section}.{name}" for section, names in _OMITTED.items() for name in names.split())
    settings = {key: edition_1()[key] for key in omitted}
    for key, value in stored.items():
        settings |= _entry(key, value)
    rules = settings["semi_sync.merge.rules"]
    settings["semi_sync.merge.rules"] = [{"lr_factor": 1.0, **rule} for rule in rules]
    if "data.manifest" not in settings:  # the run may be one on conversations
        settings.setdefault("training.chat_encoding", "torchtitan")
    elif settings["data.held_out"]:
        settings.setdefault("data.held_out_from", "end")
    return settings


def _entry(key: str, value: Any) -> dict[str, Any]:
    if key.startswith(_DROPPED):
        return {}
    if key.startswith(_IDENTITY):
        return {"model.identity": json.loads(key.removeprefix(_IDENTITY))}
    if first := _first_sequence_of(key):
        return {"data.first_sequence": first}
    if key == _BUFFERS and (found := re.fullmatch(r"(\d+) with the digest (\w+)", value)):
        return {"model.averaged_buffers": {"count": int(found[1]), "digest": found[2]}}
    return {_RENAMED.get(key, key): value}


def text_of_0_6(written: Settings, recipe: Settings) -> str | None:
    """Return the text for which `init --text` of 0.6.0 wrote these tables from the ``recipe``, or None if it did not.

    A notebook's `api.init` must recognize that file to resume its run.
    """
    description = recipe["job"]["description"].replace("the bundled text", "your text")
    if written["job"]["description"] != description:
        return None
    (source,) = written["data"]["sources"]
    return str(source["prepare_from"]) if source["path"].endswith("-bpe2048-128") else None
