"""Errors, warnings and notes for the outer step: its optimizer, merge rules, moment averaging and codec."""

from collections.abc import Collection, Iterator
from dataclasses import replace

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.fields import declared, get
from torchtitan_diloco.config.schema.ranges import OfRule
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import MergeConfig, OuterConfig, is_plain_mean
from torchtitan_diloco.config.validation.errors import Broken
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.outer.optim.registry import OPTIONAL_KEYS, readers_of
from torchtitan_diloco.outer.optim.schedule import ADAPTIVE_SETTING as ADAPTIVE
from torchtitan_diloco.outer.registry import OUTER, SHIPPED, WIRE_SETTINGS
from torchtitan_diloco.outer.sparsity import CHUNK, MULTIPLE, kept_per_chunk

LARGE_FOR_ISO_C = 5e8
"""Parameter count from which ``validate`` warns about Iso-C on a CPU."""

_SET_BY_ADAPTIVE = {
    "semi_sync.outer.nesterov": "needs Nesterov momentum",
    "semi_sync.merge.weight": "sets the weights of the deltas itself",
}
"""The keys that must keep their defaults under the adaptive outer step, with the reasons."""

SPARSE = tuple(MULTIPLE)

ALL_GATHER_ISLANDS = 4
"""Most islands that send each other whole payloads over gloo, as in `outer.merge.merger`."""


def _merge_rules(config: RunConfig) -> set[str]:
    merge = config.semi_sync.merge
    return {merge.method, *(group.method for group in merge.rules)}


def _broken_adaptive(config: RunConfig) -> Iterator[Broken]:
    sync = config.semi_sync
    if not sync.outer.adaptive or sync.traits.standalone or sync.traits.gossip:  # gossip lists its own keys
        return
    if sync.traits.per_step or sync.traits.plain_average:
        yield (
            (ADAPTIVE, "semi_sync.method"),
            f'is not supported with semi_sync.method = "{sync.method}", which has no outer optimizer; remove it or use '
            '"diloco"',
        )
    if sync.outer.name not in readers_of("adaptive"):
        yield (ADAPTIVE, OUTER), f"needs SGD as the outer optimizer; remove it or {OUTER}"
    for key, why in _SET_BY_ADAPTIVE.items():
        if get(config, key) != get(RunConfig(), key):
            yield (ADAPTIVE, key), f"{why}; remove it or {key}"


def allows_adaptive(config: RunConfig) -> bool:
    """Return whether the configuration would be valid with the adaptive outer step."""
    sync = config.semi_sync
    adaptive = replace(sync, outer=replace(sync.outer, adaptive=True))
    return sync.traits.shared_anchor and not any(_broken_adaptive(replace(config, semi_sync=adaptive)))


def _unread_keys(config: RunConfig) -> Iterator[tuple[str, str]]:
    """Yield each key of [semi_sync.outer] that is set, but that the optimizer does not read, with those that do."""
    outer = config.semi_sync.outer
    for key in OPTIONAL_KEYS:
        is_set = key != "adaptive" and getattr(outer, key) != getattr(OuterConfig(), key)
        if is_set and outer.name not in readers_of(key):
            yield key, " or ".join(f'"{name}"' for name in readers_of(key))


def _broken_plugin(config: RunConfig) -> Iterator[Broken]:
    outer = config.semi_sync.outer
    if outer.name in SHIPPED[OUTER]:
        return
    for key, readers in _unread_keys(config):
        remedy = f"set semi_sync.outer.options.{key} instead" if key in outer.options else "remove it"
        yield (f"semi_sync.outer.{key}", OUTER), f'is read only by {readers}, not by "{outer.name}"; {remedy}'


def broken_merging(config: RunConfig) -> Iterator[Broken]:
    """Yield (keys, message) for each setting that the method cannot apply."""
    sync = config.semi_sync
    if config.island.buffers == "average" and not (sync.traits.averages_buffers or sync.traits.standalone):
        yield (
            ("island.buffers", "semi_sync.method"),
            f'"average" is not supported with semi_sync.method = "{sync.method}"; remove it or use "diloco"',
        )
    if config.transport.all_reduce != "gloo" and not sync.traits.per_step:
        yield (
            ("transport.all_reduce", "semi_sync.method"),
            f'is not supported with semi_sync.method = "{sync.method}"; remove it or use "sync"',
        )
    if sync.traits.plain_average and any(group.lr_factor != 1 for group in sync.merge.rules):
        yield (
            ("semi_sync.merge.rules", "semi_sync.method"),
            f'cannot set lr_factor with semi_sync.method = "{sync.method}", which has no outer learning rate; remove '
            'lr_factor or use "diloco"',
        )
    yield from _broken_adaptive(config)
    yield from _broken_plugin(config)
    if sync.traits.standalone or sync.traits.sends_moments:
        return
    keys = [f"optimizer_state.{name}" for name in sync.optimizer_state.periods]
    why = "does not exchange Adam's moments"
    if sync.traits.per_step:
        keys += [f"merge.{name}" for name in ("rules", "consensus") if getattr(sync.merge, name)]
        why = "averages gradients in every step"
    elif "fisher" in _merge_rules(config):
        keys.append("merge.method" if sync.merge.method == "fisher" else "merge.rules")
    for key in keys:
        yield (
            (f"semi_sync.{key}", "semi_sync.method"),
            f'is not supported with semi_sync.method = "{sync.method}", which {why}; remove it or use "diloco"',
        )


def merging_notes(config: RunConfig, written: Collection[str]) -> Iterator[Finding]:
    """Yield notes on settings that have no effect or are likely to diverge.

    Only a ``written`` key can be in vain. A default that the run has stored may lapse when another key changes.
    """
    sync = config.semi_sync
    rules = _merge_rules(config)
    defaults = RunConfig()
    if sync.traits.standalone:
        return
    remedy = "use that too, or remove this key"
    for key, readers in _unread_keys(config):
        if f"semi_sync.outer.{key}" in written:
            yield Finding(f"semi_sync.outer.{key}: has no effect without {OUTER} = {readers}", remedy)
    needs = {
        "outer.fade_ratio": (sync.outer.adaptive, f"{ADAPTIVE} = true"),
        **{
            f"merge.{key}": (rule.name in rules, f'the merge rule "{rule.name}"')
            for key, rule in declared(OfRule, MergeConfig).items()
        },
        "merge.device": (rules != {"mean"}, 'a merge rule other than "mean"'),
        "optimizer_state.wire": (
            "fisher" in rules or bool(sync.optimizer_state.periods),
            "moment averaging or a merge rule that uses Fisher estimates",
        ),
    }
    for name, (used, needed) in needs.items():
        key = f"semi_sync.{name}"
        if not used and key in written and get(config, key) != get(defaults, key):
            yield Finding(f"{key}: has no effect without {needed}", remedy)
    if sync.outer.name == "adamw" and sync.outer.lr > 0.1 and sync.outer.eps < 0.01:
        yield Finding(
            f'semi_sync.outer.lr = {sync.outer.lr:g}: "adamw" moves every parameter by about this much per round, so '
            "training is likely to diverge",
            "start from a small multiple of optimizer.lr",
        )


def merging_warnings(config: RunConfig, parameters: float) -> Iterator[Finding]:
    """Warn if Iso-C would run on a CPU for a model with this many parameters."""
    if "iso_c" not in _merge_rules(config) or parameters < LARGE_FOR_ISO_C:
        return
    cost = f'semi_sync.merge: "iso_c" computes an SVD of each matrix of this {parameters / 1e9:g}B model in every round'
    if config.semi_sync.merge.device == "cpu":
        yield Finding(
            f"{cost}, which takes minutes to hours on a CPU",
            'set semi_sync.merge.device = "auto", or use "iso_c_fast"',
        )
    elif config.transport.traits.uses_hub:
        yield Finding(
            f"{cost}, on a CPU unless the hub or its workers have a GPU", 'give them one, or use "iso_c_fast"'
        )


def _merges_by_tensor(sync: SemiSyncConfig) -> bool:
    return not is_plain_mean(sync.merge, sync.optimizer_state)


def has_owners(sync: SemiSyncConfig) -> bool:
    """Return whether, over gloo, each island merges one slice for all."""
    return _merges_by_tensor(sync) or (sync.num_islands > ALL_GATHER_ISLANDS and sync.codec.result != "exact")


def broken_codec(config: RunConfig) -> Iterator[Broken]:
    """Yield (keys, message) for each codec setting that cannot be applied."""
    sync = config.semi_sync
    if sync.traits.shared_anchor and sync.codec.result == "exact" and _merges_by_tensor(sync):
        yield (
            ("semi_sync.codec.result",),
            '("exact") supports only the plain mean, without semi_sync.merge.rules, consensus or moment averaging; '
            'remove those, or use "int4", "int8" or "fp32", with which islands download a dense merged delta in that '
            "codec",
        )


def codec_notes(config: RunConfig, written: Collection[str]) -> Iterator[Finding]:
    """Yield notes on codec settings that have no effect, or that lose most of a sparse delta."""
    sync = config.semi_sync
    codec = config.semi_sync.codec
    if not sync.traits.has_slots:
        return
    wire = f'semi_sync.codec.wire = "{codec.wire}"'
    has_result = (
        config.transport.traits.uses_hub or _merges_by_tensor(sync) or sync.num_islands > ALL_GATHER_ISLANDS
    )
    result = codec.result_wire if has_result else "exact"
    own = {key.removeprefix("semi_sync.codec.") for key in written}
    if (
        "error_feedback" in own
        and codec.error_feedback
        and codec.wire == "fp32"
        and result in ("exact", "fp32")
    ):
        yield Finding(
            f"semi_sync.codec.error_feedback: has no effect with {wire}, which loses nothing", "remove it"
        )
    rounds = any(
        "stochastic" in WIRE_SETTINGS.get(name, ("stochastic",)) for name in {codec.wire, result} - {"exact"}
    )
    if "rounding" in own and codec.rounding == "stochastic" and not rounds:
        why = "does not round" if codec.wire == "fp32" else "always takes the nearest level"
        yield Finding(f"semi_sync.codec.rounding: has no effect with {wire}, which {why}", "remove it")
    if codec.density and codec.wire in SPARSE:
        sent = kept_per_chunk(codec.wire, codec.density) / CHUNK
        steps = CHUNK // MULTIPLE[codec.wire]
        if abs(sent / codec.density - 1) > 0.1:
            yield Finding(
                f"semi_sync.codec.density: {wire} rounds {codec.density:g} to {sent:.3g}, a multiple of 1/{steps}",
                "write such a multiple",
            )
    if "error_decay" in own and codec.error_decay != 1 and not codec.error_feedback:
        yield Finding(
            "semi_sync.codec.error_decay: has no effect without semi_sync.codec.error_feedback = true",
            "remove it",
        )
    if "result" in own and not has_result and codec.result not in ("wire", "exact"):
        yield Finding(
            f"semi_sync.codec.result: has no effect with up to {ALL_GATHER_ISLANDS} islands and no hub, where each "
            "computes the exact mean",
            "remove it",
        )
    if "result_feedback" in own and codec.result_feedback and result in ("exact", "fp32"):
        yield Finding(
            "semi_sync.codec.result_feedback: has no effect, because the merged delta is exact", "remove it"
        )
    if result in SPARSE and sync.num_islands > 1:
        remedy = "int8" if _merges_by_tensor(sync) else "exact"
        yield Finding(
            f"{wire} cuts the merged delta to the density of one island's delta",
            f'semi_sync.codec.result = "{remedy}" keeps the entries of all islands',
        )
