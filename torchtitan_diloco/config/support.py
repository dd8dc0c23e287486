"""Generate a page from the traits: ``python -m torchtitan_diloco.config.support > docs/reference/support.md``."""

import sys
from collections.abc import Callable
from dataclasses import dataclass

from torchtitan_diloco.config.traits import METHODS, TRANSPORTS, MethodTraits, TransportTraits

_INTRODUCTION = """# Supported combinations

<!-- Generated: python -m torchtitan_diloco.config.support > docs/reference/support.md -->

Each column is a `semi_sync.method`; [methods.md](../guides/methods.md) compares them. The method `none` exchanges nothing.
`decoupled` keeps the steps of its overlap by default, and has `semi_sync.decoupled.apply` in place of `semi_sync.apply`.

| Cell | Meaning |
|---|---|
| yes | Supported. A feature is supported over all of the method's transports. |
| Transport names | Supported over these transports only |
| no | Rejected with an error |
| unused | Accepted with a warning from `validate`, but has no effect |
"""


@dataclass(frozen=True, slots=True)
class Route:
    """A transport, and the methods that can use it."""

    label: str
    kind: str
    carries: Callable[[MethodTraits], bool]
    flags: str = ""
    """Further flags that select this route."""


@dataclass(frozen=True, slots=True)
class Feature:
    """An optional feature, and the traits that it needs."""

    label: str
    example: str
    """Flags that enable the feature. The tests pass them to `validate`, or to `amend` if `live` is set."""
    method: Callable[[MethodTraits], bool]
    transport: Callable[[TransportTraits], bool] = lambda transport: True
    unused: Callable[[MethodTraits], bool] = lambda method: False
    live: bool = False


ROUTES = (
    Route("[`gloo`](../guides/lighthouse.md)", "gloo", lambda m: not m.hub_clock),
    Route("[`hub`](../guides/hub.md)", "hub", lambda m: m.outer_loop),
    Route(
        "`hub` with [workers](../guides/hub.md#workers)",
        "hub",
        lambda m: m.shared_anchor,
        "--hub.workers 2",
    ),
    Route("[`spool`](../guides/spool.md)", "spool", lambda m: m.shared_anchor, "--transport.dir spool"),
)

FEATURES = (
    Feature("Fragments", "--semi_sync.fragments 2", lambda m: m.shared_anchor),
    Feature("Overlap", "--semi_sync.overlap 1", lambda m: m.shared_anchor),
    Feature(
        "[Token budget](../guides/long-runs.md#train-on-a-token-budget)",
        "--training.tokens 1e6",
        lambda m: m.token_budget,
    ),
    Feature(
        "[The key `semi_sync.apply`](../guides/methods.md#keep-the-steps-of-the-overlap)",
        "--semi_sync.apply rebase",
        lambda m: m.shared_anchor and not m.hub_clock,
    ),
    Feature("Quantized deltas", "--semi_sync.codec.wire int8", lambda m: m.outer_loop),
    Feature(
        "[The guard on deltas](../guides/guard.md)",
        "--semi_sync.guard.threshold 8",
        lambda m: m.outer_loop,
        unused=lambda m: m.per_step,
    ),
    Feature(
        "[Skipping bad steps](guard.md#skipping-bad-steps)",
        "--semi_sync.guard.skip_bad_steps true",
        lambda m: not m.per_step,
        unused=lambda m: m.per_step,
    ),
    Feature(
        "[Averaged buffers](../guides/outer-step.md#buffers)",
        "--island.buffers average",
        lambda m: m.averages_buffers,
    ),
    Feature("Top-k deltas", "--semi_sync.codec.wire topk", lambda m: m.shared_anchor),
    Feature(
        "[SparseLoCo](../guides/outer-step.md#sparseloco)",
        "--semi_sync.codec.wire topk_2bit --semi_sync.codec.error_feedback true --semi_sync.codec.result exact",
        lambda m: m.shared_anchor,
    ),
    Feature(
        "Error feedback",
        "--semi_sync.codec.wire int8 --semi_sync.codec.error_feedback true",
        lambda m: m.shared_anchor,
    ),
    Feature(
        "[RDA, Iso-C, TIES and DARE](../guides/outer-step.md#choose-a-merge-rule)",
        "--semi_sync.merge.method rda",
        lambda m: m.shared_anchor,
    ),
    Feature(
        "[Fisher merging](../guides/outer-step.md#choose-a-merge-rule)",
        "--semi_sync.merge.method fisher",
        lambda m: m.sends_moments,
    ),
    Feature(
        "[Moment averaging](../guides/outer-step.md#average-adams-moments)",
        "--semi_sync.optimizer_state.exp_avg 3",
        lambda m: m.sends_moments,
    ),
    Feature(
        "[The adaptive outer step](../guides/outer-step.md#the-adaptive-outer-step)",
        "--semi_sync.outer.adaptive true",
        lambda m: m.shared_anchor and not m.plain_average,
    ),
    Feature(
        "[Outer AdamW](../guides/outer-step.md#choose-an-outer-optimizer)",
        "--semi_sync.outer.name adamw",
        lambda m: m.shared_anchor,
        unused=lambda m: m.per_step or m.plain_average,
    ),
    Feature(
        "[Consensus of the deltas](outer-step.md#consensus-events)",
        "--semi_sync.merge.consensus true",
        lambda m: m.shared_anchor,
    ),
    Feature(
        "[Several gateways](../guides/large-models.md#gateways)",
        "--island.gateways per_node",
        lambda m: m.shared_anchor,
    ),
    Feature(
        "[Keeping pace with the fastest island](../guides/methods.md#unequal-islands)",
        "--semi_sync.keep_pace true",
        lambda m: m.shared_anchor,
    ),
    Feature(
        "[A sync interval per island](../guides/troubleshooting.md#slow-islands)",
        "--island.own_sync_every 50",
        lambda m: not m.hub_clock,
        unused=lambda m: m.per_step,
    ),
    Feature(
        "[Different data per island](../guides/data.md#different-data-on-different-islands)",
        "--data.shared false",
        lambda m: not m.gossip,
    ),
    Feature(
        "[Elastic data](../guides/data.md#elastic-data)",
        '--data.assignment elastic --data.sources [{"path":"corpus","prepare_from":"bundled:kjv"}]',
        lambda m: m.shared_anchor,
    ),
    Feature("Learning-rate warm-up after a join", "--island.rewarm_steps 10", lambda m: m.shared_anchor),
    Feature(
        "[NCCL between islands](../guides/methods.md#per-step-gradient-averaging)",
        "--transport.all_reduce nccl",
        lambda m: m.per_step,
    ),
    Feature(
        "[`amend`](../guides/long-runs.md#change-settings-during-a-run)",
        "--semi_sync.sync_every 50",
        lambda m: m.shared_anchor,
        live=True,
    ),
)

COLUMNS = {name: traits for name, traits in METHODS.items() if not traits.standalone}


def cell(feature: Feature, method: MethodTraits) -> str:
    """Return "yes", "no", "unused", or the transports over which the method has the feature."""
    if feature.unused(method):
        return "unused"
    if not feature.method(method):
        return "no"
    kinds = list(dict.fromkeys(route.kind for route in ROUTES if route.carries(method)))
    usable = [kind for kind in kinds if feature.transport(TRANSPORTS[kind])]
    return "yes" if usable == kinds else ", ".join(usable) or "no"


def page() -> str:
    methods = COLUMNS.values()
    rows = [
        ["Transport or feature", *(f"`{name}`" for name in COLUMNS)],
        ["---"] * (len(COLUMNS) + 1),
        *([route.label, *("yes" if route.carries(m) else "no" for m in methods)] for route in ROUTES),
        *([feature.label, *(cell(feature, m) for m in methods)] for feature in FEATURES),
    ]
    return _INTRODUCTION + "\n" + "".join(f"| {' | '.join(row)} |\n" for row in rows)


if __name__ == "__main__":
    sys.stdout.write(page())
