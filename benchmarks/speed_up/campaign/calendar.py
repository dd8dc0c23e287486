"""When each site has a job, and when programs crash. Times are hours of the campaign."""

import itertools
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from benchmarks.campaign import HOUR_S, WEEK_S, Jobs, allocations

WEEK_H = WEEK_S / HOUR_S
SITES = 3


@dataclass(frozen=True)
class Calendar:
    """Each site's ``jobs``, and the time of its crash. The hub or the Lighthouse crashes once too."""

    jobs: tuple[Jobs, ...]
    crashes: tuple[float, ...]
    server_crash: float

    @classmethod
    def draw(cls, seed: int, hours: float = WEEK_H) -> "Calendar":
        """Return the first ``hours`` of a week of `benchmarks.campaign`. Only the seed decides, so all arms get the same."""
        rng = random.Random(seed)
        weeks = [
            [(begin / HOUR_S, end / HOUR_S) for begin, end in allocations(rng, WEEK_S)] for _ in range(SITES)
        ]
        jobs = tuple([(begin, min(end, hours)) for begin, end in week if begin < hours] for week in weeks)
        crashes = tuple(rng.uniform(*rng.choice(week)) for week in weeks)
        return cls(jobs, crashes, server_crash=rng.uniform(*rng.choice(weeks[0])))

    def job_end(self, site: int, hour: float) -> float | None:
        """Return the end of the site's job at this time, or None if the site waits in its queue."""
        return next((end for begin, end in self.jobs[site] if begin <= hour < end), None)

    def periods(self, sites: int = SITES) -> Iterator[tuple[float, float, set[int]]]:
        """Yield the begin and end of each period in which the same of the first ``sites`` have a job, and those sites."""
        changes = sorted({0.0, *(hour for jobs in self.jobs[:sites] for job in jobs for hour in job)})
        for begin, end in itertools.pairwise(changes):
            yield begin, end, {site for site in range(sites) if self.job_end(site, begin)}

    def longest_history(self, speeds: Sequence[float], until_h: float) -> float:
        """Return the work in the newest model of a Lighthouse run, in hours of a site of speed 1. Site 0 starts the run.

        Sites that meet continue the longest of their histories. They overtake an absent site if those of them that have
        trained before can pass it in half of the rest of their jobs.
        """
        held = [0.0] * SITES
        for begin, end, sites in self.periods():
            best = max((held[site] for site in sites), default=0.0)
            left_h = {site: (self.job_end(site, begin) or begin) - begin for site in sites if held[site]}
            reach = sum(speeds[site] * hours for site, hours in left_h.items()) / 2
            if max(held) - best <= reach and (best or 0 in sites):
                work = max(0.0, min(end, until_h) - begin) * sum(speeds[site] for site in sites)
                held = [best + work if site in sites else own for site, own in enumerate(held)]
        return max(held)
