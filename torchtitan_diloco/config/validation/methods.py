"""Settings that gossip cannot honor, and gossip settings that would have no effect."""

from collections.abc import Iterator

from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.codec import SPARSE
from torchtitan_diloco.config.validation.table_rules import Broken

METHOD, GOSSIP = "semi_sync.method", "semi_sync.gossip."

SUPPORTED = {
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

UNSUPPORTED = (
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
"""Prefixes of the other keys that must keep their defaults."""


def broken_gossip(config: RunConfig) -> Iterator[Broken]:
    """Yield each violation."""
    defaults = RunConfig()
    changed = [
        key for key in keys() if key.startswith(UNSUPPORTED) and get(config, key) != get(defaults, key)
    ]
    if not config.semi_sync.traits.gossip:
        for key in changed:
            if key.startswith(GOSSIP) and not config.semi_sync.traits.standalone:
                yield (key, METHOD), f'requires {METHOD} = "gossip"; set that, or remove this key'
        return
    for key in changed:
        if key not in SUPPORTED and not key.startswith(GOSSIP):
            yield (key, METHOD), f'is not supported with {METHOD} = "gossip"; remove it'
    for key, broken, message in _rules(config, changed):
        if broken:
            yield (key, METHOD), message


def _rules(config: RunConfig, changed: list[str]) -> Iterator[tuple[str, bool, str]]:
    gossip, wire, degrees = config.semi_sync.gossip, config.semi_sync.codec.wire, config.parallelism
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
