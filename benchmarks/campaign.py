"""Simulate weeks of a run on queued Slurm sites, and report how much of the allocations reaches the model.

    python -m benchmarks.campaign [--file RUN.toml] [--links 1 0.5] [--faults] [--weeks 1] [--seed 0] [--set KEY=VALUE ...]

``harness.simulation`` runs the file, by default the 14B decoupled recipe, and says what is modelled. `--links` multiplies the
rates that this recipe asks for. The cost is mostly per slot, so `--set semi_sync.fragments=2` is much faster.

Jobs last 24 hours, after up to 36 hours in the queue. A start takes five minutes. A job stops as early as the product's
walltime margin would have it: two saves, an upload of every fragment, a step and the slack.

With `--faults`, the hub crashes once a week, and each site has a crash, a node failure and a link outage of up to two hours.
The job script's own policy decides each restart, and noticing a dead node takes six minutes.
"""

import argparse
import gc
import json
import logging
import random
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness.simulation import RECIPE, Fault, Hardware, Simulation, simulate
from harness.sites import Site
from torchtitan_diloco.slurm.restarts import PAUSES_S, Restart, after_crash
from torchtitan_diloco.workflows.plan.links import traffic

HOUR_S, WEEK_S = 3600.0, 7 * 86400.0
JOB_S, LONGEST_QUEUE_S, LONGEST_CUT_S = 24 * HOUR_S, 36 * HOUR_S, 2 * HOUR_S
START_S = 300.0
"""A start, or a restart with the script's shortest pause."""
HUB_RESTART_S = 300.0
NOTICE_S = 360.0
"""Until the script knows of a dead node: Slurm's default SlurmdTimeout, and the test of the nodes."""
BATCH_HOST = 0  # the node that runs the script, without which the job ends

Jobs = list[tuple[float, float]]


@dataclass(frozen=True)
class NodeFailure:
    time: float
    node: int


def allocations(rng: random.Random, end: float) -> Iterator[tuple[float, float]]:
    now = 0.0
    while (begin := now + rng.uniform(0, LONGEST_QUEUE_S)) < end:
        now = begin + JOB_S
        yield begin, min(now, end)


def margin_s(run: Simulation, site: Site) -> float:
    flush_s = run.scenario.parameters * traffic(run.config).sent / site.link.rates["upload"]
    return 2 * site.save_s + flush_s + site.step_s + run.config.walltime.slack_s


def run_jobs(run: Simulation, site: Site, jobs: Jobs, failures: Sequence[NodeFailure]) -> None:
    """Run the site's jobs. Any exit other than a crash gives up the allocation."""
    clock = run.clock
    job = run.scenario.islands[site.island.id].job
    for begin, end in jobs:
        last = end - margin_s(run, site)
        dead: set[int] = set()
        restarts = 0
        site.batch_share = 1.0
        clock.at(end, partial(run.kill, site))
        clock.sleep(begin - clock.now + START_S)
        while clock.now < last:
            failed = lambda begin=begin: {f.node for f in failures if begin <= f.time <= clock.now}
            checkpoint = site.checkpoint_step
            if failed() == dead and run.run_job(site, last - clock.now) != "killed":
                break
            lost_node = failed() != dead
            dead = failed()
            if BATCH_HOST in dead:
                break
            if lost_node:
                clock.sleep(NOTICE_S)
            restarts = restarts if site.checkpoint_step == checkpoint else 0
            restart = after_crash(
                job.node_counts,
                max_restarts=job.wanted.restarts,
                healthy=job.nodes - len(dead),
                lost_node=lost_node,
                restarts=restarts,
                left_s=end - clock.now,
                walltime_s=JOB_S,
            )
            if not isinstance(restart, Restart):
                break
            restarts += not lost_node
            site.batch_share = restart.nodes / job.nodes
            clock.sleep(START_S + restart.pause_s - PAUSES_S[0])


def schedule_faults(run: Simulation, island: int, jobs: Jobs, rng: random.Random) -> NodeFailure:
    """Give a site one fault of each kind while it has a job."""
    during_a_job = lambda: rng.uniform(*rng.choice(jobs))
    failure = NodeFailure(during_a_job(), rng.randrange(run.scenario.islands[island].job.nodes))
    outage = Fault("dead link", island, during_a_job(), rng.uniform(0, LONGEST_CUT_S))
    run.schedule({}, [outage, Fault("crash", island, during_a_job()), Fault("crash", island, failure.time)])
    return failure


def campaign(run: Simulation, weeks: float, seed: int, has_faults: bool) -> Iterator[str]:
    """Run the campaign, and yield the lines of its report."""
    rng = random.Random(seed)
    end = weeks * WEEK_S
    count = max(1, round(weeks)) if has_faults else 0
    calendar = {site.island.id: jobs for site in run.sites if (jobs := list(allocations(rng, end)))}
    for island, jobs in calendar.items():
        failures = [schedule_faults(run, island, jobs, rng) for _ in range(count)]
        run.clock.spawn(partial(run_jobs, run, run.sites[island], jobs, failures))
    run.schedule({}, [Fault("hub crash", 0, (i + 0.5) * end / count, HUB_RESTART_S) for i in range(count)])
    run.run_until(end, lambda: any(site.done for site in run.sites))
    rows = {}
    for island, jobs in calendar.items():
        seconds = sum(max(0.0, min(stop, run.clock.now) - start) for start, stop in jobs)
        rows[f"island {island}"] = *run.tokens(island), run.possible_tokens(island, seconds)
    rows["all islands"] = tuple(map(sum, zip(*rows.values(), strict=True)))
    yield f"{run}; {weeks:g} weeks, seed {seed}, {'with' if has_faults else 'without'} faults"
    for name, (merged, useful, allocated) in rows.items():
        if allocated:
            yield f"  {name}: {merged / allocated:.1%} of the allocated tokens merged, {useful / allocated:.1%} useful"
    rejoins = ", ".join(f"{join.seconds / 60:.0f} ({run.over_plan(join):.2f})" for join in run.rejoins)
    yield f"  rejoins in minutes (over the prediction of `plan`): {rejoins}"
    yield f"  ends of jobs: {dict(Counter(reason for _, reason in run.endings))}"
    yield from (f"  alert after {at / HOUR_S:.1f} h: {text}" for text, at in run.alerts.items())


def override(text: str) -> tuple[str, object]:
    key, _, value = text.partition("=")
    return key, json.loads(value)


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--file", type=Path, default=RECIPE)
    parser.add_argument("--links", type=float, nargs="+", default=[1.0, 0.5])
    parser.add_argument("--faults", action="store_true")
    parser.add_argument("--weeks", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--set", type=override, nargs="+", default=[], metavar="KEY=JSON")
    options = parser.parse_args(argv)
    logging.disable(logging.WARNING)
    gc.freeze()  # collections then skip PyTorch's objects
    for factor in options.links:
        hardware = Hardware((factor * Hardware.sites[0],), factor * Hardware.hub)
        with (
            tempfile.TemporaryDirectory() as folder,
            simulate(Path(folder), {}, (), hardware, dict(options.set), options.file) as run,
        ):
            print(*campaign(run, options.weeks, options.seed, options.faults), sep="\n", flush=True)


if __name__ == "__main__":
    main()
