"""A model's identity among the settings that islands compare.

The identity is what the weights mean: the resolved architecture and the tokenizer, as names with JSON values. It travels
in the name of a setting whose value is None. Releases up to 0.3.0 take that setting for an absent one, so their islands
and hubs train with newer ones, and their hubs store it.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from torchtitan_diloco.outer.first_sequence import same_data

Identity = Mapping[str, Any]

_PREFIX = "the model's identity is "

CHAT_ENCODING = 'the chat encoding (None = training.chat_encoding "torchtitan", as before 0.4.0)'
"""An ordinary setting, which keeps islands that can only encode conversations the earlier way out of the run."""

HELD_OUT_FROM = 'the setting data.held_out_from (None = "end", as before 0.6.0)'
"""Likewise for islands that would train on the run's held-out samples."""


def as_settings(identity: Identity) -> dict[str, None]:
    return {_PREFIX + json.dumps(identity, sort_keys=True, separators=(",", ":")): None} if identity else {}


def identity_in(settings: Mapping[str, Any]) -> Identity:
    """Return the identity among an island's settings; empty for earlier releases."""
    for key in settings:
        if key.startswith(_PREFIX):
            with suppress(ValueError, TypeError, RecursionError):
                return dict(json.loads(key.removeprefix(_PREFIX)))
    return {}


def changed(one: Identity, other: Identity) -> list[str]:
    """List the names whose values differ. A name that only one side knows is no difference."""
    return sorted(name for name in one.keys() & other.keys() if one[name] != other[name])


def with_identities(
    mine: Mapping[str, Any], theirs: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return two islands' settings, with the differences between their identities as further settings.

    A first sequence that they have in common becomes a differing setting too.
    """
    one, other = identity_in(mine), identity_in(theirs)
    names = changed(one, other)
    return {**mine, **{n: one[n] for n in names}, **same_data(mine, theirs)}, {
        **theirs,
        **{n: other[n] for n in names},
    }
