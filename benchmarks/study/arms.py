"""The study's arms: the settings that the search has tuned, and variants of them that get no trials of their own."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from torchtitan_diloco.errors import UserError

Settings = dict[str, Any]
"""Overrides of base.toml, by dotted key."""

ALONE = "one_island"
DATA_PARALLEL = ("dp_adamw", "dp_muon")
"""One process with the batch of all islands, which computes the same updates as averaging their gradients."""


def _codec(wire: str, *, feedback: bool = False) -> Settings:
    """Encode the deltas and the merged result with ``wire``, whatever the tuned arm has."""
    codec = {"wire": wire, "result": "wire", "error_feedback": feedback, "result_feedback": "none"}
    return {f"semi_sync.codec.{key}": value for key, value in codec.items()}


_METHOD = (
    "transport.kind",
    *(f"semi_sync.{key}" for key in ("method", "decoupled.", "fragments", "overlap")),
)


class Variant(NamedTuple):
    """A tuned ``arm`` with ``changes``, and with the method, transport and streaming of the arm ``method_of``."""

    arm: str
    changes: Settings
    method_of: str = ""

    def settings(self, tuned: Mapping[str, Settings]) -> Settings | None:
        """Return None if an arm that the variant needs is not tuned."""
        if not {self.arm, self.method_of or self.arm} <= tuned.keys():
            return None
        method = {
            key: value for key, value in tuned.get(self.method_of, {}).items() if key.startswith(_METHOD)
        }
        return tuned[self.arm] | method | self.changes


VARIANTS = {
    "diloco_fp4": Variant("diloco", _codec("fp4_e3m0")),
    # With idle time in every step, the hub does not compete with the islands for cores.
    "decoupled_paced": Variant("decoupled", {"debug.pace_step_seconds": 0.2}),
    "decoupled_like_diloco": Variant("diloco", {}, method_of="decoupled"),
    "decoupled_iso_c_int4": Variant("iso_c_fast", _codec("int4"), method_of="recipe_14b"),
    "recipe_14b_fp32": Variant("recipe_14b", _codec("fp32")),
    "recipe_14b_int4": Variant("recipe_14b", _codec("int4")),
    "recipe_14b_fp4": Variant("recipe_14b", _codec("fp4_e3m0")),
    "recipe_14b_fp4_feedback": Variant("recipe_14b", _codec("fp4_e3m0", feedback=True)),
}
"""A variant that equals its arm shares that arm's runs."""


def load_arms(path: Path, tokens: int, rounds: int, pace_s: float = 0.0) -> dict[str, Settings]:
    """Return all arms, for runs that merge ``tokens`` in ``rounds``. ``pace_s`` slows decoupled steps. Raises UserError."""
    try:
        tuned = json.loads(path.read_text())["arms"]
        arms = {name: {k: "none" if v is None else v for k, v in own.items()} for name, own in tuned.items()}
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise UserError(
            f"--tuned: {path} holds no tuned settings ({error!r}); `python -m benchmarks.quality_study tune` writes them"
        ) from None
    arms |= {name: own for name, variant in VARIANTS.items() if (own := variant.settings(arms))}
    for settings in arms.values():
        if settings.get("optimizer.name") == "Muon":
            settings["debug.emulate_bfloat16"] = True
        # Decoupled islands skip steps to keep up with the fastest, so only a budget fixes their tokens. A run passes its
        # budget by up to the tokens between two slots.
        if settings.get("semi_sync.method") == "decoupled":
            slots = rounds * settings.get("semi_sync.fragments", 1)
            settings["training.tokens"] = tokens - tokens // (2 * slots)
            if pace_s:
                settings["debug.pace_step_seconds"] = pace_s
    return arms
