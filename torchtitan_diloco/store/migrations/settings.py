"""The run spec in a hub's state.json and in its milestones, as releases before 1.0 stored it.

Those left out newer settings at their defaults, used sentences as keys, and wrapped the layout so that still older hubs
would reject it.
"""

import json
import re
from collections.abc import Mapping
from math import prod
from typing import Any

from torchtitan_diloco.store.migrations.defaults import edition_1
from torchtitan_diloco.store.migrations.model_record import first_sequence_of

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


def migrate_terms(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON of a ``RunSpec``, without its defaults. Raises ValueError, KeyError or TypeError if malformed."""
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


def migrate_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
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
    if first := first_sequence_of(key):
        return {"data.first_sequence": first}
    if key == _BUFFERS and (found := re.fullmatch(r"(\d+) with the digest (\w+)", value)):
        return {"model.averaged_buffers": {"count": int(found[1]), "digest": found[2]}}
    return {_RENAMED.get(key, key): value}
