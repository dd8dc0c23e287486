"""The cost of merging a whole model: the time and memory of the rules beyond the mean, and the hub's CPU time.

The rules' constants are in ``outer.merge.cost``. RDA's and the hub's are fitted to ``benchmarks.hub_cost_per_parameter``
with int4 and RDA, at 144M and 577M parameters, so the values for other codecs are rough. The other rules' are rounded from
``python -m benchmarks.merge_cost --rows 1280 --columns 4352 --block 640`` on one shared AMD EPYC core.

Tensors that are merged in parallel share the threads, but a slot lasts at least as long as its slowest tensor. Fewer
fragments therefore use many threads better. Plug-ins, and runs that merge one tensor at a time, count as one thread,
because their speed-up has not been measured.
"""

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from torchtitan_diloco.config.validation.outer_step import SPARSE
from torchtitan_diloco.outer.merge.cost import TILE_THREADS, is_serial, memory_limit, merge_s, working_bytes
from torchtitan_diloco.outer.registry import MERGE, SHIPPED
from torchtitan_diloco.util.units import duration
from torchtitan_diloco.workflows.plan.links import merge_rules, payload_bytes
from torchtitan_diloco.workflows.plan.model_size import known_shape, tensor_shapes
from torchtitan_diloco.workflows.plan.resources import has_hub, hub_disk
from torchtitan_diloco.workflows.plan.scenario import Scenario

ASSUMED_WIDTH = 4096
"""A model whose tensors are not known counts as square matrices of this width, all under its slowest rule."""

SUM_S, STEP_S = 0.2e-9, 2.8e-9
"""Seconds per parameter to add one island's delta, and to encode the result and take the outer step."""
PLAIN_SUM_S, SPARSE_SUM_S, SPARSE_ENCODE_S = 0.7e-9, 1.0e-9, 10e-9
"""The same for one island's delta without block scales, and the additional time to select a sparse result."""
TRANSFER_S, LOOP_S = 1.4e-9, 0.3e-9
"""Seconds per byte of payload in the threads that encrypt and verify it, and on the event loop."""
LOG_S, SAVE_S = 1.7e-9, 0.5e-9
"""Seconds of CPU time per byte of the result log, and of a save."""
CONTROL_S = 10e-3
"""Seconds per slot and island that do not depend on the model's size."""


class TensorCost(NamedTuple):
    seconds: float
    nbytes: int


class MergeCost(NamedTuple):
    """Per sync interval: the time on one core, the wall time with the scenario's threads, and one process's peak bytes."""

    core_s: float = 0.0
    wall_s: float = 0.0
    nbytes: int = 0


def merge_cost(scenario: Scenario) -> MergeCost:
    config = scenario.config
    sync = config.semi_sync
    if merge_rules(sync) == {"mean"} or not sync.traits.has_slots:
        return MergeCost()
    merge, shape = sync.merge, known_shape(config)
    if shape:
        tensors = tensor_shapes(shape)
        groups = [(group.match, group.method) for group in merge.rules]
        default = merge.method
    else:
        width = min(ASSUMED_WIDTH, math.isqrt(scenario.parameters))
        tensors = (("", (width, width)),) * round(scenario.parameters / width**2)
        groups = []
        default = max(
            sorted(merge_rules(sync)), key=lambda r: merge_s(r, (width, width), 1, merge.iso_c_block)
        )
    costs = _tensor_costs(
        tensors, (*groups, ("", default)), sync.num_islands, merge.iso_c_block, merge.consensus
    )
    owners = 1 if has_hub(config) else sync.num_islands
    if _is_fused(scenario):
        core_s = sum(seconds for seconds, _ in costs)
        slowest = _schedule(costs, sync.fragment_count, owners, 1, 0).wall_s
        return MergeCost(core_s, slowest / tile_threads(scenario))
    # The speed-up of one tensor on several threads is unknown, so none is assumed.
    threads = scenario.merge_threads if _is_parallel(scenario) else 1
    return _schedule(costs, sync.fragment_count, owners, threads, memory_limit(scenario.parameters))


def _is_fused(scenario: Scenario) -> bool:
    """Return whether all tensors are merged tile by tile, without a decoded copy."""
    sync = scenario.config.semi_sync
    return merge_rules(sync) <= {"mean", "rda"} and not sync.merge.consensus


def _is_parallel(scenario: Scenario) -> bool:
    """Return whether several tensors are merged at once. A third party's rule counts as not thread-safe."""
    sync = scenario.config.semi_sync
    rules = merge_rules(sync)
    return rules <= set(SHIPPED[MERGE]) and not is_serial(rules, sync.merge.consensus)


def merge_warnings(scenario: Scenario, round_s: float) -> Iterator[str]:
    """Warn if merging takes longer than the inner steps of a round."""
    cost, rules = merge_cost(scenario), merge_rules(scenario.config.semi_sync) - {"mean"}
    if cost.wall_s <= round_s:
        return
    threads = f"on {scenario.merge_threads} CPU thread(s)"
    if not _is_parallel(scenario) and not _is_fused(scenario):
        threads, remedies = "(one tensor at a time, counted as one CPU thread)", []
    elif merge_cost(replace(scenario, merge_threads=10_000)).wall_s <= round_s:
        remedies = ["give the merging process more threads (see --merge-threads)"]
    elif _is_fused(scenario):
        remedies = []
    else:  # each slot waits for its slowest tensor
        remedies = ["use fewer fragments and more threads (see --merge-threads)"]
    remedies += ['use "iso_c_fast"'] * ("iso_c" in rules)
    remedies += ["lower semi_sync.merge.iso_c_block"] * ("iso_c_fast" in rules)
    remedies += ["use the mean for more tensors"]
    yield (
        f"merging with {', '.join(sorted(rules))} takes {duration(cost.wall_s)} per round {threads}, longer than the "
        f"round's {duration(round_s)} of inner steps; {', '.join(remedies)}, or raise semi_sync.sync_every"
    )


@lru_cache(maxsize=8)
def _tensor_costs(
    tensors: tuple[tuple[str, tuple[int, ...]], ...],
    groups: tuple[tuple[str, str], ...],
    islands: int,
    block: int,
    consensus: bool,
) -> tuple[TensorCost, ...]:
    """Return the costs of the tensors that do not use the mean, slowest first."""
    costs = []
    for name, shape in tensors:
        rule = next(method for pattern, method in groups if re.search(pattern, name))
        if rule != "mean":
            nbytes = working_bytes(rule, math.prod(shape), islands, consensus)
            costs.append(TensorCost(merge_s(rule, shape, islands, block), nbytes))
    return tuple(sorted(costs, reverse=True))


@lru_cache(maxsize=64)
def _schedule(
    costs: tuple[TensorCost, ...], fragments: int, owners: int, threads: int, memory: int
) -> MergeCost:
    """Assign the tensors to fragments, and those of each to its owners. A slot lasts until its slowest owner is done."""

    def wall_s(share: Sequence[TensorCost]) -> float:
        total = sum(seconds / min(threads, max(1, memory // nbytes)) for seconds, nbytes in share)
        return max([total, *(seconds for seconds, _ in share)])  # a tensor has one thread

    shares = [[costs[f::fragments][owner::owners] for owner in range(owners)] for f in range(fragments)]
    largest = max((nbytes for _, nbytes in costs), default=0)
    fullest = max(sum(nbytes for _, nbytes in share) for slot in shares for share in slot)
    return MergeCost(
        sum(seconds for seconds, _ in costs),
        sum(max(map(wall_s, slot)) for slot in shares),
        largest if threads == 1 else max(largest, min(memory, fullest)),
    )


class HubLoad(NamedTuple):
    """The hub's CPU seconds and bytes per sync interval. The disk's speed is not modelled; `preflight --hub` measures it.

    Attributes:
        merge_s: For the mean, the result's encoding and the outer step. ``merge_cost`` has the other rules.
        transferred, logged, saved: The bytes of uploads and downloads, of the result log, and of saves.
    """

    merge_s: float = 0.0
    rule_s: float = 0.0
    control_s: float = 0.0
    transferred: float = 0.0
    logged: float = 0.0
    saved: float = 0.0

    @property
    def core_s(self) -> float:
        """The CPU time on all threads together."""
        return self.merge_s + self.rule_s + self.other_s()

    def other_s(self, transfer_s: float = TRANSFER_S + LOOP_S, save_s: float = SAVE_S) -> float:
        """The CPU time of everything but merges, given the seconds per byte of a transfer and of a save."""
        return self.control_s + self.transferred * transfer_s + self.logged * LOG_S + self.saved * save_s


def hub_load(scenario: Scenario, interval_s: float) -> HubLoad:
    """Return the load if every island contributes to every slot. It is zero unless a hub merges."""
    config, sync, parameters = scenario.config, scenario.config.semi_sync, scenario.parameters
    if not has_hub(config) or sync.traits.gossip:
        return HubLoad()
    up, down = payload_bytes(sync)
    wire, islands = sync.codec.wire, len(scenario.islands)
    sum_s = SUM_S if wire in ("int8", "int4", "fp4_e3m0") else SPARSE_SUM_S if wire in SPARSE else PLAIN_SUM_S
    step_s = STEP_S + SPARSE_ENCODE_S * (wire in SPARSE and sync.codec.result == "wire")
    saves = 1 / config.hub.save_every
    if every_s := config.hub.save_interval_s:  # or when the unsaved results fill half the log
        saves = min(1, max(interval_s / every_s, down / (4 * config.hub.result_log_size)))
    return HubLoad(
        merge_s=parameters * (islands * sum_s + step_s),
        rule_s=merge_cost(scenario).core_s,
        control_s=sync.fragment_count * islands * CONTROL_S,
        transferred=parameters * islands * (up + down),
        logged=parameters * down,
        saved=saves * hub_disk(config, parameters)["outer state"],
    )


def tile_threads(scenario: Scenario) -> int:
    return min(scenario.merge_threads, TILE_THREADS)


def transfer_rate(scenario: Scenario) -> float:
    """Return the bytes per second that the hub's cores can receive or send."""
    return min(scenario.merge_threads / (TRANSFER_S + LOOP_S), 1 / LOOP_S)
