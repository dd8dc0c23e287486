"""Simulate the `llama3_8b` campaign on four queued sites, and compare its duration over a Lighthouse and through a hub.

    python -m benchmarks.queued_run_time [--queue-hours 2 12 48] [--runs 2000]

Each site submits a chain of 24-hour jobs at time 0. Every job waits for an exponentially distributed time, and so does a
job that requeues itself. The run needs 101 island-hours. A job takes five minutes to start, and nothing fails.

Over a Lighthouse, the product's restart rule decides who trains. A job that may not train holds its nodes for the recipe's
`lighthouse.patience_s`, and then requeues. Through a hub every job trains at once, which takes `semi_sync.found = "any"`
and a short patience. All arms draw the same sequence of waits for each site.
"""

import argparse
import random
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, quantiles

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.outer.history.membership import Presence, SavedMembership

RECIPE = Path(__file__).parents[1] / "train_configs" / "llama3_8b.toml"
SITES = 4
JOB_H = 24.0
START_H = 5 / 60
WORK_H = 101.0
LIMIT_H = 30 * 24.0
ARMS = ("hub", "first_island", "any")


@dataclass
class Site:
    """``standing`` is the work in the site's model, and ``due`` the time of its next change of ``phase``."""

    island: int
    rng: random.Random
    saved: SavedMembership
    phase: str = "left"
    standing: int = 0
    job_end: float = 0.0
    due: float = 0.0

    @property
    def presence(self) -> Presence:
        return Presence(self.island, self.phase, self.standing)


def meet(sites: list[Site]) -> None:
    """Let the sites see each other in two quorums."""
    for site in 2 * sites:
        known = site.saved.merged(other.saved for other in sites)
        others = [other.presence for other in sites if other is not site]
        site.saved = known.after_meeting(site.presence, others, site.standing)


def simulate(arm: str, seed: int, queue_h: float, patience_h: float) -> tuple[float, float]:
    """Return the hours until the run starts and until it ends."""
    sites = [Site(i, random.Random(f"{seed}/{i}"), SavedMembership()) for i in range(SITES)]

    def enqueue(site: Site) -> None:
        site.phase = "left"
        site.due = now + site.rng.expovariate(1 / queue_h) + START_H

    now = work = 0.0
    started = None
    for site in sites:
        enqueue(site)
    while True:
        site = min(sites, key=lambda each: each.due)
        running = [each for each in sites if each.phase == "ready"]
        if work + len(running) * (site.due - now) >= WORK_H:
            return started, now + (WORK_H - work) / len(running)
        work += len(running) * (site.due - now)
        now = site.due
        for each in running:
            each.standing = round(work * 1e6)
        arrives = site.phase == "left"
        founds = {"hub": True, "first_island": site.island == 0, "any": not arrives}[arm]
        if arrives:
            site.phase = "joining"
            site.job_end = now - START_H + JOB_H
            site.due = now + patience_h
        present = [each for each in sites if each.phase != "left"]
        if started is None and founds:
            started = now
            site.saved = site.saved.admit(site.island)
        elif not arrives:
            enqueue(site)
        meet(present)
        present = [each for each in sites if each.phase != "left"]
        may_restart = any(e.saved.members and not e.saved.awaited_by([e.presence]) for e in present)
        if arm == "hub" or may_restart or any(each.phase == "ready" for each in present):
            for each in present:
                each.phase = "ready"
                each.standing = round(work * 1e6)
                each.due = each.job_end
            meet(present)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--queue-hours", type=float, nargs="+", default=[2, 12, 48])
    parser.add_argument("--runs", type=int, default=2000)
    options = parser.parse_args()
    patience_h = load_config(RECIPE).config.lighthouse.patience_s / 3600
    print("queue  arm           finished  mean days  ratio  from the first step  9th decile of ratios")
    for queue_h in options.queue_hours:
        runs = {
            arm: [simulate(arm, seed, queue_h, patience_h) for seed in range(options.runs)] for arm in ARMS
        }
        total = {arm: fmean(end for _, end in runs[arm]) for arm in ARMS}
        training = {arm: fmean(end - start for start, end in runs[arm]) for arm in ARMS}
        for arm in ARMS:
            finished = fmean(end < LIMIT_H for _, end in runs[arm])
            ratios = [ours[1] / hub[1] for ours, hub in zip(runs[arm], runs["hub"], strict=True)]
            print(
                f"{queue_h:3g} h  {arm:12}  {finished:8.1%}  {total[arm] / 24:9.2f}  {total[arm] / total['hub']:5.2f}  "
                f"{training[arm] / training['hub']:19.2f}  {quantiles(ratios, n=10)[-1]:20.2f}"
            )


if __name__ == "__main__":
    main()
