"""The settings every island of a run must share, compared when an island joins."""

import json
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from typing import Any

from torchtitan_diloco.config.resolved import shown
from torchtitan_diloco.config.schema.catalog import run_tokenizer_digest
from torchtitan_diloco.config.schema.fields import declared, get, is_array_of_tables, keys, options
from torchtitan_diloco.config.schema.ranges import SAME_UPDATE, Agreed, Lockstep, PerIsland, RunWide
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.outer.spec import MANIFEST

AGREED = {key: marker.why for key, marker in declared(Agreed).items()}
"""Key or section -> why islands must agree on it; compared when an island joins."""

_EXEMPT = tuple(f"{section}." for section in declared(PerIsland))

LOCKSTEP = {key: marker.why for key, marker in declared(Lockstep).items()}
"""Key or section -> why islands that train in lock step (``semi_sync.method = "sync"``) must agree on it as well."""

_NOT_BY_ISLAND = {key: marker.why for key, marker in declared(RunWide).items()}

OWN_KEY: dict[str, str] = {"semi_sync.sync_every": "island.own_sync_every"}
"""Key that an [[islands]] table may set although islands must agree on it -> where the island's own value goes."""


def must_agree(key: str) -> bool:
    """Whether an island that has another value for this dotted key cannot join the run."""
    return _reason(AGREED, key) is not None


def must_agree_in_lockstep(key: str) -> bool:
    """Whether this key must match across islands with ``semi_sync.method = "sync"``."""
    return must_agree(key) or _reason(LOCKSTEP, key) is not None


def why_shared(key: str) -> str | None:
    """Why an [[islands]] table cannot set this dotted key; None if it can."""
    if key in OWN_KEY:
        return None
    return _reason(AGREED, key) or _reason(_NOT_BY_ISLAND, key)


def _reason(table: dict[str, str], key: str) -> str | None:
    return None if key.startswith(_EXEMPT) else table.get(key) or table.get(key.partition(".")[0])


def comparable(values: dict[str, Any]) -> dict[str, Any]:
    """Convert settings to the JSON values that islands compare."""
    return {key: json.loads(json.dumps(value, default=asdict)) for key, value in values.items()}


def agreement(config: RunConfig) -> dict[str, Any]:
    """Flat key -> JSON value of all that must be equal on every island of a run; sorted, so its JSON can be hashed.

    The tokenizer counts by content ("model.tokenizer", a SHA-256), since its folder differs from cluster to cluster.

    Raises:
        UserError: the tokenizer is missing.
    """
    values = agreed_settings(config)
    values["model.tokenizer"] = run_tokenizer_digest(config)
    return dict(sorted(values.items()))


def agreed_settings(config: RunConfig) -> dict[str, Any]:
    """Return the part of the `agreement` that needs no files."""
    return comparable({key: get(config, key) for key in (*keys(), *options(config)) if must_agree(key)})


def corpus_agreement(config: RunConfig, digests: Iterable[str]) -> dict[str, Any]:
    """Return what islands compare of their sources, whose ``digests`` are given."""
    return {"data.shared": config.data.shared, MANIFEST: sorted(digests) if config.data.shared else []}


def inner_settings(config: RunConfig) -> dict[str, str]:
    """Return the settings that shape an inner step, as text. Islands may differ in them, but rarely on purpose."""
    return {
        key: (shown if is_array_of_tables(key) else str)(get(config, key))
        for key in keys()
        if _reason(LOCKSTEP, key) == SAME_UPDATE and key != "optimizer.implementation"
    }


def lockstep_agreement(config: RunConfig) -> dict[str, Any]:
    """Return the additional settings that must match with method "sync": flat key -> JSON value."""
    return comparable(
        {
            key: get(config, key)
            for key in sorted(keys())
            if must_agree_in_lockstep(key) and not must_agree(key)
        }
    )


def lockstep_differences(config: RunConfig, other: RunConfig) -> Iterator[tuple[str, Any, Any]]:
    """(key, here, there) for each setting that islands which average their gradients must share and these do not."""
    for key in keys():
        if must_agree_in_lockstep(key) and get(config, key) != get(other, key):
            yield key, get(config, key), get(other, key)
