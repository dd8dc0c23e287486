"""Generate a page from the traits: ``python -m torchtitan_diloco.config.support > docs/reference/support.md``."""

import sys
from collections.abc import Callable
from dataclasses import dataclass

from torchtitan_diloco.config.traits import METHODS, MethodTraits

_INTRODUCTION = """# Supported combinations

<!-- Generated: python -m torchtitan_diloco.config.support > docs/reference/support.md -->

Each column is a `semi_sync.method`; [methods.md](../guides/methods.md) compares them. The method `none` exchanges nothing.
`decoupled` keeps the steps of its overlap by default, and has `semi_sync.decoupled.apply` in place of `semi_sync.apply`.

| Cell | Meaning |
|---|---|
| yes | Supported. A feature is supported over all of the method's transports. |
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
    method: Callable[[MethodTraits], bool]
    unused: Callable[[MethodTraits], bool] = lambda method: False


ROUTES = (
    Route("[`gloo`](../guides/lighthouse.md)", "gloo", lambda m: not m.hub_clock),
    Route("[`hub`](../guides/hub.md)", "hub", lambda m: m.outer_loop),
    Route(
        "`hub` with [workers](../guides/hub.md#workers)", "hub", lambda m: m.shared_anchor, "--hub.workers 2"
    ),
    Route("[`spool`](../guides/spool.md)", "spool", lambda m: m.shared_anchor, "--transport.dir spool"),
)

FEATURES = (
    Feature("Fragments", lambda m: m.shared_anchor),
    Feature("Overlap", lambda m: m.shared_anchor),
    Feature("[Token budget](../guides/long-runs.md#train-on-a-token-budget)", lambda m: m.token_budget),
    Feature(
        "[The key `semi_sync.apply`](../guides/methods.md#keep-the-steps-of-the-overlap)",
        lambda m: m.shared_anchor and not m.hub_clock,
    ),
    Feature("Quantized deltas", lambda m: m.outer_loop),
    Feature("[The guard on deltas](../guides/guard.md)", lambda m: m.outer_loop, unused=lambda m: m.per_step),
    Feature(
        "[Skipping bad steps](guard.md#skipping-bad-steps)",
        lambda m: not m.per_step,
        unused=lambda m: m.per_step,
    ),
    Feature("[Averaged buffers](../guides/outer-step.md#buffers)", lambda m: m.averages_buffers),
    Feature("Top-k deltas", lambda m: m.shared_anchor),
    Feature("[SparseLoCo](../guides/outer-step.md#sparseloco)", lambda m: m.shared_anchor),
    Feature("Error feedback", lambda m: m.shared_anchor),
    Feature(
        "[RDA, Iso-C, TIES and DARE](../guides/outer-step.md#choose-a-merge-rule)", lambda m: m.shared_anchor
    ),
    Feature("[Fisher merging](../guides/outer-step.md#choose-a-merge-rule)", lambda m: m.sends_moments),
    Feature("[Moment averaging](../guides/outer-step.md#average-adams-moments)", lambda m: m.sends_moments),
    Feature(
        "[The adaptive outer step](../guides/outer-step.md#the-adaptive-outer-step)",
        lambda m: m.shared_anchor and not m.plain_average,
    ),
    Feature(
        "[Outer AdamW](../guides/outer-step.md#choose-an-outer-optimizer)",
        lambda m: m.shared_anchor,
        unused=lambda m: m.per_step or m.plain_average,
    ),
    Feature("[Consensus of the deltas](outer-step.md#consensus-events)", lambda m: m.shared_anchor),
    Feature("[Several gateways](../guides/large-models.md#gateways)", lambda m: m.shared_anchor),
    Feature(
        "[Keeping pace with the fastest island](../guides/methods.md#unequal-islands)",
        lambda m: m.shared_anchor,
    ),
    Feature(
        "[A sync interval per island](../guides/troubleshooting.md#slow-islands)",
        lambda m: not m.hub_clock,
        unused=lambda m: m.per_step,
    ),
    Feature(
        "[Different data per island](../guides/data.md#different-data-on-different-islands)",
        lambda m: not m.gossip,
    ),
    Feature("[Elastic data](../guides/data.md#elastic-data)", lambda m: m.shared_anchor),
    Feature("Learning-rate warm-up after a join", lambda m: m.shared_anchor),
    Feature("[NCCL between islands](../guides/methods.md#per-step-gradient-averaging)", lambda m: m.per_step),
    Feature("[`amend`](../guides/long-runs.md#change-settings-during-a-run)", lambda m: m.shared_anchor),
)

COLUMNS = {name: traits for name, traits in METHODS.items() if not traits.standalone}


def cell(feature: Feature, method: MethodTraits) -> str:
    if feature.unused(method):
        return "unused"
    return "yes" if feature.method(method) else "no"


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
