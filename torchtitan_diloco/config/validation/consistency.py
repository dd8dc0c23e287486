"""The settings every island of a run must share, compared when an island joins."""

import json
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from typing import Any

from torchtitan_diloco.config.dump import shown
from torchtitan_diloco.config.own_tokenizer import run_tokenizer_digest
from torchtitan_diloco.config.schema.fields import get, is_array_of_tables, keys, options
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.shape import SHAPE_KEYS

_PARAMETERS = "islands exchange the parameters of one model"
_OF_THE_RUN = "it applies to the whole run"
_OF_THE_TABLE = "the [[islands]] table itself sets it"
_ONE_LIGHTHOUSE = "the islands of a run share one Lighthouse"

AGREED: dict[str, str] = {
    "model.name": _PARAMETERS,
    "model.flavor": _PARAMETERS,
    "model.vocab_size": _PARAMETERS,
    "model.n_layers": _PARAMETERS,
    "model.freeze": _PARAMETERS,
    "model.expert_bias": _PARAMETERS,
    **{f"model.{key}": _PARAMETERS for key in SHAPE_KEYS},
    "training.seq_len": "corpora are packed to it, and slots count tokens by it",
    "training.steps": "all islands end at the same last slot",
    "training.tokens": "the islands spend one token budget",
    "training.dtype": _PARAMETERS,
    "data.seed": "all islands follow one sample order",
    "data.shards": "islands share out the shards of the run",
    "data.assignment": "islands share out the samples by one rule",
    "data.loader_ranks": "islands divide the loader's data into the same parts",
    "data.held_out": "no island may train on the held-out data",
    "debug.seed": "islands begin with the same weights",
    "transport.kind": 'islands must use the same transport (but "hub" and "spool" can share one hub)',
    "transport.all_reduce": "the islands form one process group",
    "transport.streams": "both ends of a link must split payloads identically",
    "semi_sync": "islands must agree on what is sent when and on how it is merged (all but `guard`)",
}
"""Key or section -> why islands must agree on it; compared when an island joins."""

MANIFEST = "data manifest"
"""The compared setting that lists the digests of the sources."""

_EXEMPT = "semi_sync.guard."  # each island sends these settings with its deltas

OMITTED_AT_DEFAULT = (
    *(f"model.{key}" for key in SHAPE_KEYS),
    "model.freeze",
    "model.expert_bias",
    "training.tokens",
    "data.held_out",
    "data.loader_ranks",
    "data.assignment",
    "transport.all_reduce",
    "semi_sync.apply",
    "semi_sync.keep_pace",
    "semi_sync.decoupled.",
    "semi_sync.gossip.",
    *(f"semi_sync.merge.{key}" for key in ("rules", "ties_density", "dare_drop", "device", "consensus")),
    "semi_sync.merge.iso_c_block",
    *(f"semi_sync.outer.{key}" for key in ("beta2", "eps", "weight_decay", "adaptive", "fade_ratio")),
    *(f"semi_sync.codec.{key}" for key in ("error_decay", "result")),  # also result_feedback
    "semi_sync.optimizer_state.",
    "optimizer.param_groups",
)
"""Prefixes of agreed keys that release 0.1 lacks. Omitting their defaults lets its jobs and hub states match."""

_UPDATE = "every island makes the same optimizer step"
_SHARDS = "rank r of every island holds the same shards"

LOCKSTEP: dict[str, str] = {
    "parallelism": _SHARDS,
    "training.enable_cpu_offload": _SHARDS,
    "training.mixed_precision_param": "gradients travel in one precision",
    "training.mixed_precision_reduce": "gradients travel in one precision",
    "training.local_batch_size": "the gradients of all islands have equal weight",
    "training.global_batch_size": "the gradients of all islands have equal weight",
    "training.max_norm": _UPDATE,
    "optimizer": _UPDATE,
    "lr_scheduler": _UPDATE,
}
"""Key or section -> why islands that train in lock step (``semi_sync.method = "sync"``) must agree on it as well."""

_NOT_BY_ISLAND: dict[str, str] = {
    "job.base": _PARAMETERS,
    "model.hf_config": _PARAMETERS,
    "model.hf_fields": _PARAMETERS,
    "model.flavor_version": _PARAMETERS,
    "job.edition": _OF_THE_RUN,
    "job.name": _OF_THE_RUN,
    "job.description": _OF_THE_RUN,
    "island.exchange_frozen": _PARAMETERS,
    "island.buffers": _OF_THE_RUN,
    "data.shared": _OF_THE_RUN,
    "data.held_out_from": _OF_THE_RUN,
    "training.cooldown_tokens": _OF_THE_RUN,
    "training.chat_encoding": _OF_THE_RUN,
    "lighthouse.heartbeat_timeout_s": _ONE_LIGHTHOUSE,
    "lighthouse.join_timeout_s": _ONE_LIGHTHOUSE,
    "island.id": _OF_THE_TABLE,
    "island.name": _OF_THE_TABLE,
    "island.own_sync_every": "the [[islands]] table sets it as semi_sync.sync_every",
    "islands": _OF_THE_RUN,
    "alerts": "the hub or `run` sends the alerts of all islands",
    "slurm.nodes": _OF_THE_TABLE,
    "slurm.ranks": _OF_THE_TABLE,
}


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
    """Convert settings to the JSON values that islands compare, applying ``OMITTED_AT_DEFAULT``."""
    defaults = RunConfig()
    return {
        key: json.loads(json.dumps(value, default=_table))
        for key, value in values.items()
        if not (key.startswith(OMITTED_AT_DEFAULT) and value == get(defaults, key))
    }


def _table(entry: Any) -> dict[str, Any]:
    """Convert an entry of an array of tables. Earlier versions have no ``lr_factor``, so its default is omitted."""
    return {name: value for name, value in asdict(entry).items() if (name, value) != ("lr_factor", 1)}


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
        if _reason(LOCKSTEP, key) == _UPDATE and key != "optimizer.implementation"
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
