"""A model's identity among the settings that islands compare.

The identity is what the weights mean: the resolved architecture and the tokenizer, as names with JSON values.
"""

from collections.abc import Mapping
from typing import Any

Identity = Mapping[str, Any]

IDENTITY = "model.identity"

CHAT_ENCODING = "training.chat_encoding"
"""Compared between islands that both read conversations."""

HELD_OUT_FROM = "data.held_out_from"
"""Compared in a run that holds out samples of its sources."""


def as_settings(identity: Identity) -> dict[str, Identity]:
    return {IDENTITY: dict(identity)} if identity else {}


def identity_in(settings: Mapping[str, Any]) -> Identity:
    """Return the identity among an island's or a run's settings; empty if they have none."""
    return settings.get(IDENTITY) or {}


def changed(one: Identity, other: Identity) -> list[str]:
    """List the names whose values differ. A name that only one side knows is no difference."""
    return sorted(name for name in one.keys() & other.keys() if one[name] != other[name])
