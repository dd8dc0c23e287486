"""Simulate two campaigns of three weeks on three Slurm sites, and report how much of the training reaches the model.

    python -m benchmarks.campaign [--arms decoupled diloco] [--script recipe] [--weeks 3] [--seed 0 1]

The hub, its client and the methods are the production code on a virtual clock. A sync interval takes the fastest site three
minutes, so a job has 480 of them. It has 24 steps and two fragments, whereas the 14B recipe has 20 of each.
`--script` selects the job script: `recipe` has the 14B recipe's slurm.min_nodes, `default` needs all of its nodes, and `0.3`
ends the job at any crash, as that release's script does.

The sites have 16, 16 and 8 nodes, and links of 2, 1 and 0.5 Gbit/s. A start or restart takes five minutes, and noticing a
dead node takes six more. A proxy fails for up to two hours. "Working" tokens leave out the hours of dead nodes.
"""

import argparse
import json
import logging
import random
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import cache, partial
from pathlib import Path
from statistics import fmean

import torch
from torch import nn

from harness.sites import Site, virtual_network
from harness.virtual_network import Route, VirtualNetwork
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.islands import for_island
from torchtitan_diloco.config.schema.diloco import IslandConfig, SemiSyncConfig
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.sites.load import load_site
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.restarts import PAUSES_S, Restart, RestartPolicy

HOUR_S, WEEK_S = 3600.0, 7 * 86400.0
SYNC_EVERY, TOKENS = 24, 1000  # steps of the fastest site; per step
STEP_S = (7.5, 22.5, 22.5)
TRANSFER_S = (1.6, 3.2, 6.4)  # the recipe's fragment of 0.4 GB at 2, 1 and 0.5 Gbit/s
JOB_S, LONGEST_QUEUE_S, LONGEST_CUT_S = 24 * HOUR_S, 36 * HOUR_S, 2 * HOUR_S
START_S, SAVE_S, MARGIN_S, HUB_RESTART_S = 300.0, 60.0, 240.0, 300.0
"""A start, or a restart with the script's shortest pause; a save; the walltime margin; a restart of the hub."""
NOTICE_S = 360.0
"""Until the script knows of a dead node: Slurm's default SlurmdTimeout, and the test of the nodes."""
BATCH_HOST = 0  # the node that runs the script, without which the job ends
RECIPE = Path(__file__).parents[1] / "train_configs" / "14b_decoupled.toml"

Jobs = list[tuple[float, float]]


@dataclass(frozen=True)
class NodeFailure:
    time: float
    node: int


class Learner:
    def __init__(self) -> None:
        self.replica = Replica([nn.ParameterList(torch.zeros(4) for _ in range(2))], [])

    def train(self, step: int) -> int:
        return TOKENS


@dataclass
class Result:
    """Tokens. ``merged`` is the hub's count, and ``lost`` the islands' account.

    ``possible`` counts every allocation in full, even if its job ends early. ``dead`` is the part of it on failed nodes.
    """

    possible: float
    dead: float
    trained: int
    merged: float
    lost: dict[str, int]


def allocations(rng: random.Random, end: float) -> Iterator[tuple[float, float]]:
    now = 0.0
    while (begin := now + rng.uniform(0, LONGEST_QUEUE_S)) < end:
        now = begin + JOB_S
        yield begin, min(now, end)


@cache
def recipe_job(island: int) -> Job:
    config = for_island(load_config(RECIPE).config, island)
    return Job.of_island(config, load_site(config.islands[island].site))


def node_failures(jobs: Jobs, island: int, count: int, seed: int) -> list[NodeFailure]:
    rng, nodes = random.Random(f"{seed}/{island}/nodes"), recipe_job(island).nodes
    times = sorted(rng.uniform(*rng.choice(jobs)) for _ in range(count if jobs else 0))
    return [NodeFailure(time, rng.randrange(nodes)) for time in times]


def dead_seconds(jobs: Jobs, failures: Sequence[NodeFailure], island: int, until: float) -> float:
    """Return the time of failed nodes up to the end of their allocations, in seconds of the whole island."""
    spans = (
        min(end, until) - f.time for begin, end in jobs for f in failures if begin <= f.time < min(end, until)
    )
    return sum(spans) / recipe_job(island).nodes


def run_jobs(
    site: Site, jobs: Jobs, scale: float = 1.0, failures: Sequence[NodeFailure] = (), script: str = "recipe"
) -> None:
    """Run the site's jobs. The job script's own policy decides each restart; any other exit gives up the allocation."""
    clock, job = site.network.clock, recipe_job(site.island.id)
    counts = job.node_counts if script == "recipe" else (job.nodes,)
    policy = RestartPolicy(counts, 0 if script == "0.3" else job.wanted.restarts)
    for failure in failures:
        clock.at(failure.time, site.kill)
    for begin, end in jobs:
        last, dead, restarts, site.batch_share = end - scale * MARGIN_S, set(), 0, 1.0
        clock.sleep(begin - clock.now + scale * START_S)
        while clock.now < last:
            failed = lambda begin=begin: {f.node for f in failures if begin <= f.time <= clock.now}
            checkpoint = site.checkpoint_step
            if failed() == dead and site.run_job(last - clock.now) != "killed":
                break
            lost_node, dead = failed() != dead, failed()
            if BATCH_HOST in dead:
                break
            if lost_node:
                clock.sleep(scale * NOTICE_S)
            restarts = restarts if site.checkpoint_step == checkpoint else 0
            restart = policy.after_crash(
                healthy=job.nodes - len(dead),
                lost_node=lost_node,
                restarts=restarts,
                left_s=(end - clock.now) / scale,
                walltime_s=JOB_S,
            )
            if not isinstance(restart, Restart):
                break
            restarts, site.batch_share = restarts + (not lost_node), restart.nodes / job.nodes
            clock.sleep(scale * (START_S + restart.pause_s - PAUSES_S[0]))


def schedule_faults(site: Site, jobs: Jobs, count: int, rng: random.Random, scale: float = 1.0) -> None:
    """Every crash and proxy failure begins while the site has a job."""

    def change_outages(change: int) -> None:
        site.route.outages += change

    clock, during_a_job = site.network.clock, lambda: rng.uniform(*rng.choice(jobs))
    for _ in range(count if jobs else 0):
        clock.at(during_a_job(), site.kill)
        clock.at(begin := during_a_job(), partial(change_outages, 1))
        clock.at(begin + scale * rng.uniform(0, LONGEST_CUT_S), partial(change_outages, -1))


def schedule_hub_restarts(network: VirtualNetwork, end: float, count: int, scale: float = 1.0) -> None:
    for week in range(count):
        network.clock.at(down := (week + 0.5) * end / count, network.kill_hub)
        network.clock.at(down + scale * HUB_RESTART_S, network.start_hub)


def simulate(method: str, weeks: float, seed: int, script: str = "recipe") -> Result:
    rng, end, faults = random.Random(seed), weeks * WEEK_S, max(1, round(weeks))
    config = SemiSyncConfig(
        method=method, num_islands=3, sync_every=SYNC_EVERY, fragments=2, overlap=1, found="any"
    )
    sites, possible, dead = [], 0.0, 0.0
    with virtual_network(lease_s=60.0) as network, tempfile.TemporaryDirectory() as folder:
        for i, (step_s, transfer_s) in enumerate(zip(STEP_S, TRANSFER_S, strict=True)):
            # With its own sync interval, a slow site does not hold back streaming DiLoCo.
            own = round(SYNC_EVERY * min(STEP_S) / step_s) if method == "diloco" else None
            island, route = IslandConfig(id=i, own_sync_every=own), Route(transfer_s, transfer_s)
            site = Site(network, config, 10**9, island, Learner(), Path(folder), step_s, route, save_s=SAVE_S)
            jobs = list(allocations(rng, end))
            possible += sum(stop - start for start, stop in jobs) / step_s * TOKENS
            schedule_faults(site, jobs, faults, rng)
            failures = node_failures(jobs, i, faults, seed)
            dead += dead_seconds(jobs, failures, i, end) / step_s * TOKENS
            network.clock.spawn(partial(run_jobs, site, jobs, failures=failures, script=script))
            sites.append(site)
        schedule_hub_restarts(network, end, faults)
        network.clock.run(end + HOUR_S)
    accounts = [site.method.token_account for site in sites if hasattr(site.method, "token_account")]
    lost = sum((Counter(account.counts().lost) for account in accounts), Counter())
    merged = fmean(state.tokens for state in network.hub.state.states)
    return Result(possible, dead, sum(site.trained for site in sites), merged, dict(lost))


def total(results: Sequence[Result]) -> Result:
    sums = {
        name: sum(getattr(r, name) for r in results) for name in ("possible", "dead", "trained", "merged")
    }
    return Result(**sums, lost=dict(sum((Counter(r.lost) for r in results), Counter())))


def describe(name: str, result: Result) -> str:
    causes = ", ".join(
        f"{cause} {tokens / result.trained:.3%}" for cause, tokens in sorted(result.lost.items())
    )
    return (
        f"{name}: merged {result.merged / result.trained:.2%} of the trained tokens, "
        f"{result.merged / result.possible:.2%} of the possible ones, and "
        f"{result.merged / (result.possible - result.dead):.2%} of those on working nodes; lost: {causes or 'none'}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--arms", nargs="*", choices=["decoupled", "diloco"], default=None)
    parser.add_argument("--weeks", type=float, default=3.0)
    parser.add_argument("--seed", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--script", choices=["recipe", "default", "0.3"], default="recipe")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    for name in options.arms or ("decoupled", "diloco"):
        result = total([simulate(name, options.weeks, seed, options.script) for seed in options.seed])
        print(json.dumps({name: asdict(result)}) if options.json else describe(name, result), flush=True)


if __name__ == "__main__":
    main()
