"""The defaults that depend on other settings, and the keys whose defaults a run keeps.

A key's default is that of the last row of `TABLE` that applies, or else that of its field in the schema. Either may change
in any release, because a run stores the defaults of the `KEPT_KEYS` when it begins.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from torchtitan_diloco.config import streaming
from torchtitan_diloco.config.schema.catalog import unknown_base
from torchtitan_diloco.config.schema.diloco import BY_TOKENS, SemiSyncConfig
from torchtitan_diloco.config.schema.fields import declared, get, keys, put
from torchtitan_diloco.config.schema.ranges import Kept, PerIsland
from torchtitan_diloco.config.schema.run import DataSource, RunConfig, ValidationConfig
from torchtitan_diloco.config.schema.titan import LRSchedulerConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.validation.outer_step import allows_adaptive
from torchtitan_diloco.config.validation.timeouts import commits_among_peers
from torchtitan_diloco.outer.registry import SHIPPED, TRANSPORT
from torchtitan_diloco.util.network import is_loopback, port_of
from torchtitan_diloco.util.versions import TITAN_03

LOADER_RANKS = "data.loader_ranks"
SOURCES = "data.sources"
BEGAN_UNWEIGHTED = f"{SOURCES}.began_unweighted"
"""Stored with a run's defaults: whether it has had several sources, and no weights for them."""
AUTO_KEYS = ("data.held_out_from", "island.buffers", "model.flavor_version", "training.chat_encoding")
"""The keys for which "auto" means the same as leaving them out."""


def _is_within(key: str, paths: Collection[str]) -> bool:
    return any(key == path or key.startswith(f"{path}.") for path in paths)


_KEPT = declared(Kept)
_PER_ISLAND = declared(PerIsland)
KEPT_KEYS = tuple(
    key for key in keys() if _is_within(key, _KEPT) and not _is_within(key, _PER_ISLAND) and key != SOURCES
)
"""The keys that decide a run's mathematics or its data, or that delete files."""
KEPT_IN_SOURCES = tuple(declared(Kept, DataSource))
"""Likewise in each [[data.sources]] table. Their defaults are stored as "data.sources.NAME"."""


@dataclass(frozen=True, slots=True)
class Derived:
    """A value that follows from other settings. If the islands differ, the largest applies."""

    wording: str
    of: Callable[[RunConfig], Any]


@dataclass(frozen=True, slots=True)
class Defaults:
    """Values by dotted key, for the runs in which every island meets a condition. ``wording`` names those runs."""

    wording: str
    applies: Callable[[RunConfig], object]
    values: Mapping[str, Any]
    unless: str = ""
    """A key that these values would overrule. They do not apply if the user has set it."""
    unless_zero: str = ""
    """Likewise, if the user has set this key to 0."""

    def is_overruled(self, config: RunConfig, given: Collection[str]) -> bool:
        return self.unless in given or (self.unless_zero in given and get(config, self.unless_zero) == 0)


def bind_for(urls: Sequence[str]) -> str:
    """Return the ``hub.bind`` with which a hub can be reached at these addresses."""
    places = [urlsplit(url) for url in urls]
    port = port_of(places[0])
    hosts = [place.hostname or "" for place in places]
    if all(map(is_loopback, hosts)):
        return f"127.0.0.1:{port}"
    return f"[::]:{port}" if any(":" in host for host in hosts) else f"0.0.0.0:{port}"


def needs_parts(config: RunConfig) -> bool:
    """Return whether the islands would read the same data from the loader of job.base, unless it is told their parts."""
    is_shared = config.data.shared and config.semi_sync.num_islands > 1 and not config.data.sources
    if not (is_shared and is_user_base(config.job.base)) or unknown_base(config):
        return False
    from torchtitan_diloco.titan.generate_catalog import has_unsplit_loader  # slow: imports torch

    return has_unsplit_loader(config)


def _written_ranks(config: RunConfig) -> int:
    """Return the data-parallel ranks of the largest island whose size the file gives, or 0 if it gives none."""
    of_every_island = (config.slurm.nodes or 1) * (config.slurm.ranks or 0)
    ranks = max((table.nodes * (table.ranks or 0) for table in config.islands), default=of_every_island)
    degrees = config.parallelism
    copies = degrees.tensor_parallel_degree * degrees.pipeline_parallel_degree
    copies *= degrees.context_parallel_degree
    return math.ceil(ranks / copies)


def _merges(config: RunConfig) -> bool:
    return config.semi_sync.traits.shared_anchor


def _hub_merges(config: RunConfig) -> bool:
    return _merges(config) and config.transport.traits.uses_hub


def can_keep_pace(config: RunConfig) -> bool:
    """Return whether the method, the transport and the island's settings allow ``semi_sync.keep_pace``."""
    is_built_in = config.transport.kind in SHIPPED[TRANSPORT]  # a plug-in need not have `fastest_peer`
    has_transport = is_built_in and (_hub_merges(config) or commits_among_peers(config))
    return has_transport and config.semi_sync.apply == "rebase" and config.island.own_sync_every is None


def _needs_longer_interval(config: RunConfig) -> bool:
    sync = config.semi_sync
    fragments = len(sync.module_fqns_per_fragment or ()) or sync.fragments
    return max(fragments, sync.overlap + 1) > SemiSyncConfig().sync_every


def _has_no_own_partition(config: RunConfig) -> bool:
    sync = config.semi_sync
    return sync.fragment_by == "tensor" and not sync.module_fqns_per_fragment


def _short_warmup(config: RunConfig) -> int:
    return (config.lr_scheduler.total_steps or config.training.steps) // 4


def _has_outer_sgd(config: RunConfig) -> bool:
    sync = config.semi_sync
    return sync.traits.has_slots and not sync.traits.plain_average and sync.outer.name == "sgd"


def _has_lighthouse(config: RunConfig) -> bool:
    traits = config.semi_sync.traits
    return traits.per_step or (traits.outer_loop and config.transport.traits.peer_to_peer)


def _hub_relays(config: RunConfig) -> bool:
    return config.semi_sync.traits.gossip and config.transport.traits.uses_hub


def _lockstep_timeout_s(config: RunConfig) -> float:
    """An exchange must fail before the collectives of the ranks that wait for it."""
    return 0.9 * min(config.comm.train_timeout_seconds, config.comm.init_timeout_seconds)


def _validates_held_out(config: RunConfig) -> bool:
    validation = config.validation
    has_other_data = validation.dataset_path or validation.dataset != ValidationConfig().dataset
    return bool(config.data.held_out) and not has_other_data and validation.steps == -1


def _lacks_credentials(config: RunConfig) -> bool:
    hub = config.hub
    schemes = {urlsplit(url).scheme for url in config.transport.urls}
    return (
        config.transport.traits.uses_hub and schemes == {"https"} and not (hub.cert or hub.key or hub.tokens)
    )


TABLE = (
    Defaults(
        "All",
        lambda c: True,
        {
            "comm.init_timeout_seconds": 900,
            "comm.train_timeout_seconds": 300,
            "checkpoint.enable": True,
        },
    ),
    Defaults(
        "With checkpoints",
        lambda c: c.checkpoint.enable,
        {
            "checkpoint.async_mode": "async",
            "checkpoint.keep_latest_k": Derived(
                "2 if a hub merges, and otherwise 3", lambda c: 2 if _hub_merges(c) else 3
            ),
        },
    ),
    Defaults(
        "With your own `job.base` on TorchTitan 0.4 or later",
        lambda c: not TITAN_03 and is_user_base(c.job.base),
        {"model.flavor_version": "installed"},
    ),
    Defaults(
        "With more fragments or a longer overlap than fit into 20 steps",
        _needs_longer_interval,
        {"semi_sync.sync_every": 100},
    ),
    Defaults(
        "With a schedule of fewer than 800 steps",
        lambda c: _short_warmup(c) < LRSchedulerConfig().warmup_steps,
        {"lr_scheduler.warmup_steps": Derived("a quarter of the schedule", _short_warmup)},
    ),
    Defaults(
        "With several islands that share a loader of your own",
        needs_parts,
        {
            "data.loader_ranks": Derived(
                "the data-parallel ranks of the largest island in the file", _written_ranks
            )
        },
    ),
    Defaults("With `[[data.sources]]`", lambda c: c.data.sources, {"data.held_out": 0.001}),
    Defaults(
        "With a held-out share, and no `dataset`, `dataset_path` or `steps` in `[validation]`",
        _validates_held_out,
        {
            "validation.enable": True,
            "validation.freq": Derived("`checkpoint.interval`", lambda c: c.checkpoint.interval),
            "validation.sequences": 256,
        },
    ),
    Defaults(
        "`sync` and the methods of plug-ins",
        lambda c: not (c.semi_sync.traits.averages_buffers or c.semi_sync.traits.standalone),
        {"island.buffers": "outer_step"},
    ),
    Defaults("Merged", _merges, {"semi_sync.codec.wire": "int4", "island.rewarm_steps": 20}),
    Defaults(
        "Merged, with `[[data.sources]]`",
        lambda c: _merges(c) and c.data.sources,
        {"data.assignment": "elastic"},
    ),
    Defaults(
        "Merged, with checkpoints",
        lambda c: _merges(c) and c.checkpoint.enable,
        {"milestones.interval": Derived("twice `checkpoint.interval`", lambda c: 2 * c.checkpoint.interval)},
    ),
    Defaults(
        "Merged, over a transport that allows several gateways",
        lambda c: _merges(c) and c.transport.traits.shards_payloads,
        {"island.gateways": "per_node"},
    ),
    Defaults("With SGD as the outer optimizer", _has_outer_sgd, {"semi_sync.outer.momentum": 0.5}),
    Defaults(
        "With SGD as the outer optimizer, and RDA",
        lambda c: _has_outer_sgd(c) and c.semi_sync.merge.method == "rda",
        {"semi_sync.outer.lr": 0.35},
    ),
    Defaults(
        "With AdamW as the outer optimizer",
        lambda c: c.semi_sync.outer.name == "adamw",
        {"semi_sync.outer.lr": 0.01},
    ),
    Defaults(
        "`diloco` and `decoupled` with Nesterov SGD and the default merge weights, without RDA",
        lambda c: allows_adaptive(c) and c.semi_sync.merge.method != "rda",
        {"semi_sync.outer.adaptive": True},
    ),
    Defaults(
        "With the adaptive outer step",
        lambda c: c.semi_sync.outer.adaptive,
        {"semi_sync.outer.lr": 0.8, "semi_sync.outer.momentum": 0.5, "semi_sync.outer.fade_ratio": 0.5},
    ),
    Defaults(
        "`diloco` and `local_sgd`",
        lambda c: _merges(c) and not c.semi_sync.traits.hub_clock,
        {"semi_sync.apply": "rebase"},
    ),
    Defaults(
        'With a token budget, `apply = "rebase"` and a built-in transport, unless an island has its own sync interval',
        # Without a budget, a small and fast island could end the run after a fraction of its tokens.
        lambda c: (c.training.tokens or c.training.cooldown_tokens) and can_keep_pace(c),
        {"semi_sync.keep_pace": True},
    ),
    Defaults(
        "[Large models](../guides/large-models.md#hide-the-exchange-behind-training), unless `semi_sync.overlap` is set to 0",
        lambda c: _has_no_own_partition(c) and streaming.should_stream(c),
        {
            "semi_sync.fragments": Derived(
                "10, or half the shortest sync interval if that is less; 1 if all islands wait for a spool",
                streaming.fragments,
            )
        },
        unless_zero="semi_sync.overlap",
    ),
    Defaults(
        "Those models, with several fragments or such a spool",
        lambda c: (
            (c.semi_sync.fragment_count > 1 or streaming.waits_for_spool(c)) and streaming.should_stream(c)
        ),
        {
            "semi_sync.overlap": Derived(
                "the steps between two slots plus 2, up to half the shortest sync interval; that half with such a spool",
                streaming.overlap,
            )
        },
    ),
    Defaults(
        "`decoupled`",
        lambda c: c.semi_sync.traits.hub_clock,
        {"hub.result_log_size": 4.0},
    ),
    Defaults(
        "`decoupled` with the adaptive outer step",
        lambda c: c.semi_sync.traits.hub_clock and c.semi_sync.outer.adaptive,
        {"semi_sync.decoupled.max_staleness": 32},
    ),
    Defaults(
        "Merged with a Lighthouse, and `gossip`",
        lambda c: commits_among_peers(c) or c.semi_sync.traits.gossip,
        {"transport.exchange_timeout_s": 300.0},
    ),
    Defaults(
        "`sync`",
        lambda c: c.semi_sync.traits.per_step,
        {"transport.exchange_timeout_s": Derived("90% of the shorter `[comm]` timeout", _lockstep_timeout_s)},
    ),
    Defaults(
        "With a Lighthouse",
        _has_lighthouse,
        {
            "lighthouse.heartbeat_timeout_s": Derived(
                "60, or half of `transport.exchange_timeout_s` if that is less",
                lambda c: min(60.0, c.transport.exchange_timeout_s / 2),
            ),
            "lighthouse.patience_s": 3600.0,
        },
    ),
    Defaults(
        "`gossip` through a hub",
        _hub_relays,
        {
            # A restarted island waits by the first for the hub to drop its predecessor by the second.
            "lighthouse.heartbeat_timeout_s": Derived(
                "60, or `hub.heartbeat_timeout_s` if that is more",
                lambda c: max(60.0, c.hub.heartbeat_timeout_s),
            ),
            "hub.heartbeat_timeout_s": Derived(
                "`lighthouse.heartbeat_timeout_s`", lambda c: c.lighthouse.heartbeat_timeout_s
            ),
            "lighthouse.patience_s": 1800.0,
        },
    ),
    Defaults(
        "Merged with a Lighthouse",
        commits_among_peers,
        {"transport.streams": 8, "island.unmerged_timeout_s": 1800.0},
    ),
    Defaults(
        "Merged with a Lighthouse, unless `semi_sync.found` is set",
        commits_among_peers,
        {"lighthouse.first_island": 0},
        unless="semi_sync.found",
    ),
    Defaults(
        "Merged by a hub",
        _hub_merges,
        {
            "semi_sync.found": "any",
            "lighthouse.patience_s": 1800.0,
            "island.unmerged_timeout_s": 3600.0,
            "hub.heartbeat_timeout_s": 60.0,
        },
    ),
    Defaults(
        "Merged by a hub, unless `hub.save_every` is set",
        _hub_merges,
        {"hub.save_interval_s": 3600.0},
        unless="hub.save_every",
    ),
    Defaults(
        "With HTTPS in `transport.urls`, and no `cert`, `key` or `tokens` in `[hub]`",
        _lacks_credentials,
        {
            "hub.bind": Derived(
                "the first URL's port, on all interfaces unless the URLs are local",
                lambda c: bind_for(c.transport.urls),
            ),
            "hub.cert": "hub.pem",
            "hub.key": "hub.key",
            "hub.tokens": "tokens.toml",
        },
    ),
)
"""The first row applies to every run, and each row sees the values of those above it. "Merged" runs are those of diloco,
local_sgd and decoupled."""

KEYS = frozenset(key for row in TABLE for key in row.values)


def fill(
    islands: Sequence[RunConfig], given: Sequence[Collection[str]], stored: Mapping[str, Any]
) -> dict[str, Any]:
    """Set the defaults in each island's settings, apart from its ``given`` keys.

    Args:
        stored: The defaults that the run began with, which take the place of this release's.

    Returns:
        The default of each kept key, and of each other key to which a row applies.
    """

    def apply(key: str, value: Any) -> None:
        values[key] = value
        for config, own in zip(islands, given, strict=True):
            if key not in own:
                put(config, key, value)

    schema = RunConfig()
    values = {key: get(schema, key) for key in KEPT_KEYS}
    for key in values.keys() & stored.keys():
        apply(key, stored[key])
    for row in TABLE:
        if not all(map(row.applies, islands)) or any(map(row.is_overruled, islands, given)):
            continue
        for key, value in row.values.items():
            if not (key in KEPT_KEYS and key in stored):
                apply(key, max(map(value.of, islands)) if isinstance(value, Derived) else value)
    source = DataSource(path="", weight=BY_TOKENS)
    for name in KEPT_IN_SOURCES:
        key = f"{SOURCES}.{name}"
        values[key] = stored.get(key, getattr(source, name))
    return values


def kept(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of `fill`'s result that a run stores."""
    return {key: value for key, value in values.items() if key in KEPT_KEYS or key.startswith(f"{SOURCES}.")}
