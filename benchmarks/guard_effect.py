"""Measure the guard on deltas.

    python -m benchmarks.guard_effect faults      # held-out loss with a fault on one to three islands: about 4 minutes
    python -m benchmarks.guard_effect smallest    # the smallest faults that are detected: about 2 minutes
    python -m benchmarks.guard_effect healthy     # false alarms, changed digests, and distance to the limits: 8 minutes
    python -m benchmarks.guard_effect recovery    # how long one bad update keeps a site of the recipe out: up to 40 s per run
    python -m benchmarks.guard_effect recipe      # synthetic losses at the recipe's H and speeds: about a minute
    python -m benchmarks.guard_effect cost        # the guard's share of a slot at 50M parameters: about 3 minutes, 8 GB

The first four train a one-layer character transformer in one process, with the production methods and hub on a virtual
clock (``harness.guarded_runs``). Except for gossip, they are deterministic and need no idle machine.

``healthy`` covers warm-up, tenfold differences in batch and speed, different data, a harder mixture, a stretch of hard
documents, batches of one sequence, anchors that overshoot, joiners, outages, an amended H, a tenfold rate, islands that
barely move, Muon, the codecs and the adaptive outer step. It repeats a sample with the guard off, and compares the digests.

``recovery`` and ``recipe`` read the 14B recipe (``harness.recipe_guard``).
``recipe`` trains nothing: ``harness.loss_replay`` says what it models.

``cost`` alternates the slots of two pairs of gloo islands, as ``sync_cost`` does: one with the guard, and one that only
checks for NaN. Under "decoupled" the norm is a separate pass, which is timed within an in-process run.
"""

import argparse
import itertools
import logging
import math
import statistics
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from unittest import mock

import torch

from benchmarks.paired import interval, machine, order_of_turns, require_counts
from benchmarks.sync_cost import sides
from benchmarks.sync_sides import STEP, UNGUARDED, Clock, Shape
from harness import loss_replay, recipe_guard
from harness.guarded_runs import (
    HARDEST,
    METHODS,
    Case,
    Island,
    Result,
    fault_cases,
    healthy_cases,
    keeps_digests,
    run,
    times,
)
from harness.virtual_run import VirtualRun
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import GuardConfig
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.semi_sync.guard.deltas import DeltaGuard

STEPS = 240
FACTORS = (4, 8, 12, 16, 24, 32, 48)
USUAL = Island()
DAMAGES = (0.3, 0.6)
DAMAGE_STEPS = 60
"""The run's steps within which a rejection counts. They are the same for any H, so that the rows can be compared."""
DAMAGE_TRIALS = 200
HEALTHY_STEPS = 100_000
SPIKING_RUNS = 12
SPIKING_STEPS = 6400


def result_of(case: Case) -> Result:
    with tempfile.TemporaryDirectory() as folder:
        return run(case, Path(folder))


def faults(arguments: argparse.Namespace) -> None:
    """Compare the final loss with that of a run that never trains the faulty steps. Show the worst seed."""
    names = [*fault_cases("diloco", 2)]
    print(f"| Method | Islands | {' | '.join(names)} |\n{'|---' * (len(names) + 2)}|")
    for islands, method in itertools.product(arguments.islands, arguments.methods):
        changes, references = defaultdict(list), dict[tuple[int, tuple[Island, ...]], float]()
        for seed in range(arguments.first_seed, arguments.first_seed + arguments.seeds):
            for name, (faulty, without) in fault_cases(method, islands, STEPS, seed=seed).items():
                if (key := (seed, without.islands)) not in references:
                    references[key] = result_of(without).loss
                loss = result_of(faulty.under({"guard.mode": arguments.mode})).loss
                changes[name].append(loss / references[key] - 1)
        cells = (f"{max(changes[name]):+.1%}" if name in changes else "" for name in names)
        print(f"| `{method}` | {islands} | {' | '.join(cells)} |", flush=True)


def smallest(arguments: argparse.Namespace) -> None:
    """Raise one island's rate from halfway until it is rejected. Report the largest harm of the undetected factors.

    The harm is relative to the run in which that island keeps its rate.
    """
    for method, islands in itertools.product(arguments.methods, arguments.islands):
        peers, case = (USUAL,) * (islands - 1), Case(settings=METHODS[method], steps=STEPS)
        usual, worst, found = result_of(replace(case, islands=(*peers, USUAL))).loss, -math.inf, "none"
        for factor in FACTORS:
            result = result_of(replace(case, islands=(*peers, times(factor, since=0.5))))
            if result.of("outlier"):
                found = f"{factor}x"
                break
            worst = max(worst, result.loss / usual - 1)
        print(
            f"{method}, {islands} islands: detects {found}; smaller factors cost at most {worst:+.1%}",
            flush=True,
        )


def healthy(arguments: argparse.Namespace) -> None:
    """Count the false alarms in each island's sync intervals, and the runs whose digests the guard changes."""
    config, totals = GuardConfig(), Counter[str]()
    print(
        f"The largest ratio of norms (limit {config.threshold:g}) and rise of the loss (limit {config.loss_rise:g})."
    )
    for method, seed in itertools.product(
        arguments.methods, range(arguments.first_seed, arguments.first_seed + arguments.seeds)
    ):
        for name, case in healthy_cases(method).items():
            result = result_of(seeded := replace(case, seed=seed))
            with tempfile.TemporaryDirectory() as folder:
                is_same = keeps_digests(f"{method}: {name}", seeded, result, Path(folder))
            totals.update(repeated=int(is_same is not None), changed=int(is_same is False))
            digests = {None: "", True: ", same digests", False: ", CHANGED DIGESTS"}[is_same]
            deltas = sum("local_steps" in event for event in result.of("round"))
            intervals, alarms = deltas / case.settings.get("fragments", 1), len(result.of("outlier"))
            totals.update(runs=1, intervals=round(intervals), alarms=alarms, comparisons=len(result.rises))
            totals.update(waits=result.waits)
            rise = max(result.rises, default=0.0)
            print(
                f"{method:20} {seed} {name:48} {result.margin:5.2f} {rise:5.2f}  {alarms} outliers{digests}",
                flush=True,
            )
    print(
        dict(totals), f"{1e4 * totals['alarms'] / totals['intervals']:.1f} false alarms per 10,000 intervals"
    )


def recovery(arguments: argparse.Namespace) -> None:
    """Give the slowest site one bad update, and count the run's steps until that site contributes again."""
    site, slowdown = list(recipe_guard.slowdowns().items())[-1]
    print(f"{site}, at {slowdown:.1f} times the fastest step time, H = {recipe_guard.SYNC_EVERY}")
    for seed in range(arguments.first_seed, arguments.first_seed + arguments.seeds):
        case = recipe_guard.bad_update_case(-1, seed)
        print(f"seed {seed}: {recipe_guard.steps_out(case, result_of(case), -1):.0f} steps", flush=True)


def recipe(arguments: argparse.Namespace) -> None:
    """Replay lasting damage, healthy losses and passing spikes, for islands that trail the anchors by 0 and 0.1 nats."""
    titles = " | ".join(
        f"Damage of {size} for {DAMAGE_STEPS} steps: rejected, fragments sent" for size in DAMAGES
    )
    print(
        f"| Site | Gap | {titles} "
        "| Healthy: cost of comparisons | Healthy: deferred sends, rejections "
        f"| Spikes of up to 50 steps: rejections, exits | Up to 150 steps |\n{'|---' * (6 + len(DAMAGES))}|"
    )
    for (site, slowdown), gap in itertools.product(recipe_guard.slowdowns().items(), (0.0, 0.1)):
        pace = loss_replay.Pace(arguments.sync_every, recipe_guard.FRAGMENTS, slowdown)
        calm = loss_replay.healthy_run(0, pace, HEALTHY_STEPS, gap)
        cells = [
            f"{site} ({slowdown:.1f})",
            f"{gap:g}",
            *(_damage_cell(pace, damage, gap) for damage in DAMAGES),
        ]
        cells += [f"{calm.passes / HEALTHY_STEPS:.2%}", f"{calm.waits}, {len(calm.rejections)}"]
        for longest in (50, 150):
            runs = [
                loss_replay.spiking_run(seed, pace, SPIKING_STEPS, longest, gap)
                for seed in range(SPIKING_RUNS)
            ]
            cells.append(
                f"{sum(len(each.rejections) for each in runs)}, {sum(each.has_exited for each in runs)}"
            )
        print(f"| {' | '.join(cells)} |", flush=True)


def _damage_cell(pace: loss_replay.Pace, damage: float, gap: float) -> str:
    """Return the share of trials with a rejection, and the mean number of damaged fragments that were sent."""
    trials = (
        loss_replay.lasting_damage(seed, pace, damage, gap, DAMAGE_STEPS) for seed in range(DAMAGE_TRIALS)
    )
    rejected, sent = zip(*trials, strict=True)
    return f"{statistics.fmean(rejected):.1%}, {statistics.fmean(sent):.1f}"


def cost(arguments: argparse.Namespace) -> None:
    shape = Shape(layers=arguments.layers)
    print(machine())
    with sides(["fp32", f"fp32{UNGUARDED}"], shape) as pair:
        walls = [
            {side: pair[side].turn().wall for side in order} for order in order_of_turns(arguments.pairs)
        ]
        numel = pair[0].numel
    ratios = [wall[0] / wall[1] for wall in walls]
    low, high = interval(ratios)
    print(
        f"diloco over gloo, {numel / 1e6:.0f}M parameters: {statistics.median(wall[1] for wall in walls):.3f} s per slot; "
        f"the guard adds {statistics.median(ratios) - 1:+.1%} (95% interval {low - 1:+.1%} to {high - 1:+.1%})"
    )
    print(f"decoupled: the guard takes {_decoupled_share(shape):.1%} of the time of an island and its hub")


def _decoupled_share(shape: Shape, slots: int = 24) -> float:
    """Return the guard's share of one island's and the hub's work, without any network transfer."""
    model, clock = shape.model(), Clock()

    def train(island: int, step: int) -> int:
        with clock.timed("training"), torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(STEP)
        return 1000

    config = SemiSyncConfig(method="decoupled", sync_every=2)
    virtual = VirtualRun(config, 2 * slots, [Replica([model], [])], train, step_s=lambda island: 1.0)
    with mock.patch.object(DeltaGuard, "norm_of", DeltaGuard.norm_of):  # restores the method
        clock.watch(DeltaGuard, "norm_of", "guard")
        began = time.perf_counter()
        virtual.run()
    return clock.spent["guard"] / (time.perf_counter() - began - clock.spent["training"])


def main(argv: Sequence[str] | None = None) -> None:
    parts: dict[str, Callable[[argparse.Namespace], None]] = {
        f.__name__: f for f in (faults, smallest, healthy, recovery, recipe, cost)
    }
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("part", choices=parts)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=[], help="variants of the run")
    parser.add_argument("--seeds", type=int, default=1, help="seeds for `faults`, `healthy` and `recovery`")
    parser.add_argument("--first-seed", type=int, default=0, help="the first of those seeds")
    parser.add_argument(
        "--islands", nargs="+", type=int, choices=(1, 2, 3), default=[1, 2, 3], help="island counts"
    )
    parser.add_argument(
        "--mode", choices=("reject", "off"), default="reject", help="the guard's mode for `faults`"
    )
    parser.add_argument("--sync-every", type=int, help="H for `recipe`, instead of the 14B recipe's")
    parser.add_argument("--pairs", type=int, default=60, help="pairs of slots for `cost`")
    parser.add_argument("--layers", type=int, default=Shape().layers, help="model layers for `cost`")
    arguments = parser.parse_args(argv)
    if arguments.sync_every is None:
        arguments.sync_every = recipe_guard.SYNC_EVERY
    elif arguments.part != "recipe":
        parser.error("--sync-every applies only to `recipe`")
    require_counts(parser, arguments, "seeds", "pairs", "layers", "sync_every")
    if arguments.sync_every % recipe_guard.FRAGMENTS:
        parser.error(f"--sync-every must be a multiple of the recipe's {recipe_guard.FRAGMENTS} fragments")
    arguments.methods = arguments.methods or (
        HARDEST if arguments.part == "healthy" else ("diloco", "decoupled", "gossip")
    )
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    parts[arguments.part](arguments)


if __name__ == "__main__":
    main()
