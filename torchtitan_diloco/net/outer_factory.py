"""Build the merger and the outer optimizer from settings. Islands, the hub and its workers all use these functions."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

import torch

from torchtitan_diloco.config.schema.fields import declared
from torchtitan_diloco.config.schema.ranges import OfRule
from torchtitan_diloco.config.schema.semi_sync import (
    CodecConfig,
    MergeConfig,
    OptimizerStateConfig,
    OuterConfig,
    is_plain_mean,
    merge_weight,
)
from torchtitan_diloco.outer.codec import Codec, make_codec
from torchtitan_diloco.outer.fragments import Fragment, TensorSpec, averaged_names
from torchtitan_diloco.outer.merge.merger import ForwardingMerger, Merger, slice_count
from torchtitan_diloco.outer.merge.registry import MEAN, MergeRule, select_groups, select_rules
from torchtitan_diloco.outer.merge.rules import MergeContext
from torchtitan_diloco.outer.merge.tensor_merger import MergePolicy, TensorMerger
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.registry import outer_optimizer
from torchtitan_diloco.outer.optim.schedule import Schedule
from torchtitan_diloco.outer.slots import MomentSchedule, SlotClock


def build_optimizer(config: OuterConfig, clock: SlotClock) -> OuterOptimizer:
    """Raises ValueError for an unknown optimizer or invalid settings."""
    entry = outer_optimizer(config.name)
    if config.adaptive and "adaptive" not in entry.keys:
        raise ValueError(f'semi_sync.outer.adaptive is not supported with "{config.name}"; remove it')
    if config.options and entry.options is None:
        raise ValueError(f'semi_sync.outer.options: "{config.name}" has no options; remove them')
    optimizer: OuterOptimizer = entry.build(config, Schedule(config.schedule, config.min_lr_factor, clock))
    return optimizer


def with_lr_factors(
    optimizer: OuterOptimizer, config: MergeConfig, fragments: Sequence[Fragment]
) -> OuterOptimizer:
    """Give an optimizer the learning rates of the merge groups. Raises ValueError naming the invalid setting."""
    if all(group.lr_factor == 1 for group in config.rules):
        return optimizer
    names = (piece.spec.name for fragment in fragments for piece in fragment.pieces)
    groups = select_groups([group.match for group in config.rules], names)
    return replace(optimizer, lr_factors={name: config.rules[i].lr_factor for name, i in groups.items()})


def build_codec(config: CodecConfig) -> Codec:
    """Raises ValueError naming the invalid setting."""
    try:
        return make_codec(config.wire, block=config.block, density=config.density, rounding=config.rounding)
    except ValueError as error:
        raise ValueError(f"semi_sync.codec: {error}") from error


def build_result_codec(
    config: CodecConfig, merge: MergeConfig, moments: OptimizerStateConfig
) -> Codec | None:
    """Return the merged delta's codec, unless the deltas' codec serves. Raises ValueError naming the invalid setting."""
    if config.result == "exact" and not is_plain_mean(merge, moments):
        raise ValueError('semi_sync.codec.result: "exact" supports only the plain mean; use "fp32" or "int8"')
    if config.result in ("wire", "exact"):
        return None
    try:
        return make_codec(config.result, rounding=config.rounding)
    except ValueError as error:
        raise ValueError(f"semi_sync.codec.result: {error}") from error


def build_rules(config: MergeConfig, specs: Iterable[TensorSpec]) -> dict[str, MergeRule]:
    """Map tensor names to merge rules. Raises ValueError naming the invalid setting."""
    names = [spec.name for spec in specs]
    groups = [(group.match, group.method) for group in config.rules]
    return select_rules(config.method, groups if names else [], names)  # only gateways hold fragments


def build_moment_schedule(
    merge: MergeConfig, moments: OptimizerStateConfig, fragments: Sequence[Fragment], hub_clock: bool = False
) -> MomentSchedule:
    """Raises ValueError naming the invalid setting."""
    rules = build_rules(merge, (piece.spec for f in fragments for piece in f.pieces))
    fisher = tuple(any(rules[piece.spec.name].needs_fisher for piece in f.pieces) for f in fragments)
    return MomentSchedule(moments.periods, fisher, hub_clock)


def build_merger(
    codec: CodecConfig,
    merge: MergeConfig,
    moments: OptimizerStateConfig,
    fragments: Sequence[Fragment],
    run_id: str,
    island: int,
    islands: int,
    hub_clock: bool = False,
    decodes_for_rda: bool = False,
    outer: OuterConfig | None = None,
) -> Merger:
    """Build the merger of one of ``islands`` islands, or of the hub. Raises ValueError naming the invalid setting."""
    wire, feedback = build_codec(codec), codec.has_result_feedback
    result, weight = build_result_codec(codec, merge, moments), merge_weight(merge, outer or OuterConfig())
    if codec.result == "exact":
        return ForwardingMerger(wire, weight, fragments, run_id, island)
    if is_plain_mean(merge, moments):
        return Merger(wire, weight, fragments, slice_count(islands), feedback, run_id, island, result)
    device = torch.device("cpu")
    if merge.device == "auto" and torch.cuda.is_available():
        device = torch.device("cuda", torch.cuda.current_device())
    rules = build_rules(merge, (piece.spec for f in fragments for piece in f.pieces))
    policy = MergePolicy(
        rules=rules | dict.fromkeys(averaged_names(fragments), MEAN),
        context=MergeContext(**{key: getattr(merge, key) for key in declared(OfRule, MergeConfig)}),
        moments=build_moment_schedule(merge, moments, fragments, hub_clock),
        moment_codec=make_codec(moments.wire),
        consensus=merge.consensus,
        device=device,
        decodes_for_rda=decodes_for_rda,
    )
    return TensorMerger(wire, weight, fragments, islands, feedback, run_id, island, policy, result)
