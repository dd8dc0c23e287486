"""Rules for the ways to synchronize that need code of their own: gossip, the decoupled method and several gateways."""

from collections.abc import Iterator
from dataclasses import asdict

from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import DecoupledConfig
from torchtitan_diloco.config.traits import METHODS, TRANSPORTS
from torchtitan_diloco.config.validation.errors import Broken
from torchtitan_diloco.config.validation.outer_step import SPARSE

METHOD = "semi_sync.method"
GOSSIP = "semi_sync.gossip."
DECOUPLED = "semi_sync.decoupled."

_READ_BY_GOSSIP = {
    *(
        f"semi_sync.{key}"
        for key in ("method", "sync_every", "num_islands", "found", "max_failed_slots", "merge.weight")
    ),
    *(f"semi_sync.outer.{key}" for key in ("lr", "momentum", "nesterov", "schedule", "min_lr_factor")),
    *(f"semi_sync.codec.{key}" for key in ("wire", "rounding", "block")),
    *(
        f"semi_sync.guard.{key}"
        for key in ("mode", "threshold", "max_rejections", "loss_rise", "skip_bad_steps")
    ),
}
"""The keys of [semi_sync] that gossip reads, apart from its own section."""

_UNREAD_BY_GOSSIP = (
    "semi_sync.",
    "debug.dump_sends",
    "hub.worker",
    "hub.spool",
    "hub.mirrors",
    "hub.wait_s",
    "hub.hang_timeout_s",
    "hub.save_",
    "hub.write_backlog_mb",
)
"""Prefixes of the other keys that must keep their defaults with gossip."""


def broken_gossip(config: RunConfig) -> Iterator[Broken]:
    """Yield each setting that gossip cannot honor, and each gossip setting that would have no effect."""
    defaults = RunConfig()
    changed = [
        key for key in keys() if key.startswith(_UNREAD_BY_GOSSIP) and get(config, key) != get(defaults, key)
    ]
    if not config.semi_sync.traits.gossip:
        for key in changed:
            if key.startswith(GOSSIP) and not config.semi_sync.traits.standalone:
                yield (key, METHOD), f'requires {METHOD} = "gossip"; set that, or remove this key'
        return
    for key in changed:
        if key not in _READ_BY_GOSSIP and not key.startswith(GOSSIP):
            yield (key, METHOD), f'is not supported with {METHOD} = "gossip"; remove it'
    for key, broken, message in _gossip_rules(config, changed):
        if broken:
            yield (key, METHOD), message


def _gossip_rules(config: RunConfig, changed: list[str]) -> Iterator[tuple[str, bool, str]]:
    gossip = config.semi_sync.gossip
    wire = config.semi_sync.codec.wire
    degrees = config.parallelism
    yield "transport.kind", not config.transport.traits.mailbox, 'must be "gloo" or "hub" with gossip'
    yield (
        "semi_sync.codec.wire",
        wire in SPARSE,
        f'"{wire}" needs error feedback, which gossip lacks; use "int4"',
    )
    yield (
        "data.shared",
        not config.data.shared,
        "must be true with gossip, where each island reads a fixed share of every source",
    )
    yield f"{GOSSIP}mix2_subset", not gossip.mix2_subset, 'is empty; name blocks, or set mix2 = "none"'
    yield (
        f"{GOSSIP}js_probe_every",
        gossip.guided and not gossip.js_probe_every,
        'must be at least 1 with mix2 = "adaptive" or mix2_subset = "auto"',
    )
    yield (
        f"{GOSSIP}js_probe_every",
        gossip.js_probe_every > 0 and degrees.pipeline_parallel_degree * degrees.context_parallel_degree > 1,
        "must be 0 with pipeline or context parallelism, which the probe does not support",
    )
    for key, used, needs in (
        (f"{GOSSIP}mix2_subset", gossip.mix2 != "none", "Mix2"),
        (f"{GOSSIP}mix2_fraction", gossip.mix2_subset == "auto", 'mix2_subset = "auto"'),
        (f"{GOSSIP}js_threshold", gossip.mix2 == "adaptive", 'mix2 = "adaptive"'),
        ("semi_sync.codec.wire", gossip.mix2 != "none" or gossip.mix1 == "global", 'Mix2 or mix1 = "global"'),
    ):
        yield key, key in changed and not used, f"has no effect without {needs}; remove it"


def broken_decoupled(config: RunConfig) -> Iterator[Broken]:
    """Yield each violated rule of the methods whose slots the hub schedules."""
    semi_sync = config.semi_sync
    options = config.semi_sync.decoupled
    if not semi_sync.traits.hub_clock:
        for name, default in asdict(DecoupledConfig()).items():
            if getattr(options, name) != default:
                yield (f"{DECOUPLED}{name}", METHOD), f'needs {METHOD} = "decoupled"; set that or remove it'
        return
    method = f'{METHOD} = "{semi_sync.method}"'
    if not config.transport.traits.uses_hub:
        yield (
            ("transport.kind", METHOD),
            f'("{config.transport.kind}") has no hub, which {method} needs; set transport.kind = "hub"',
        )
    if options.quorum > semi_sync.num_islands:
        yield (
            (f"{DECOUPLED}quorum", "semi_sync.num_islands"),
            f"({options.quorum}) must be at most semi_sync.num_islands ({semi_sync.num_islands})",
        )
    if config.island.own_sync_every is not None:
        yield (
            ("island.own_sync_every", METHOD),
            f"is not supported with {method}, where every island already trains at its own speed; remove it",
        )
    if config.debug.dump_sends:
        yield ("debug.dump_sends", METHOD), f"is not supported with {method}; use the event tape instead"
    if config.transport.traits.hub_files and options.apply == "overwrite":
        yield (
            (f"{DECOUPLED}apply", "transport.kind"),
            '("overwrite") would discard most of the work of a spool island; use "rebase"',
        )


def broken_gateways(config: RunConfig, world: int | None) -> Iterator[Broken]:
    """Yield each violated rule for the outer loop's [island] keys. ``world`` is the island's number of ranks, if known."""
    if config.island.rewarm_steps and not config.semi_sync.traits.shared_anchor:
        yield (
            ("island.rewarm_steps", METHOD),
            f'is not supported with semi_sync.method = "{config.semi_sync.method}"; remove it',
        )
    gateways = config.island.gateways
    if gateways == 1:
        return
    methods = [name for name, traits in METHODS.items() if traits.shared_anchor]
    transports = [name for name, traits in TRANSPORTS.items() if traits.shards_payloads]
    for key, name, supported, choices in (
        (METHOD, config.semi_sync.method, config.semi_sync.traits.shared_anchor, methods),
        ("transport.kind", config.transport.kind, config.transport.traits.shards_payloads, transports),
    ):
        if not supported:
            yield (
                ("island.gateways", key),
                f'({gateways}) is not supported with {key} = "{name}"; set it to 1, or use one of: {", ".join(choices)}',
            )
    if isinstance(gateways, int) and world is not None and gateways > world:
        yield (
            ("island.gateways", "islands.ranks"),
            f'({gateways}) must be at most the island\'s number of ranks ({world}); lower it, or set "per_node"',
        )
