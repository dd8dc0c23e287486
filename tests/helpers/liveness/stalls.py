"""Faults in which an island's process stays alive and makes no progress, on either path."""

import random
from functools import partial

from greenlet import getcurrent

from torchtitan_diloco.island.lifecycle.lease import BEAT_S

EVERY_S = 120.0
SECONDS = (4, 12, 30, 70)
"""How long a stall lasts. The searches' heartbeat timeout is 12 s."""


def is_predecessor():
    """Whether the caller is a job that has woken after its successor began. Its offers are no longer the latest."""
    process = getattr(getcurrent(), "process", None)
    return process is not None and process.is_replaced


class Stalls:
    """A part of a search that has a ``clock``, ``sites``, ``rng``, ``note``, ``runs`` and ``process_of``."""

    def hang(self, site, seconds):
        """Stop the training thread in its next step, while the island's other threads go on."""
        site.hangs_until = self.clock.now + seconds

    def freeze(self, site):
        """Stop the process as SIGSTOP does, and return the function that continues it."""
        return self.clock.freeze(self.process_of(site))

    def abandon(self, site):
        """Freeze a job, and end it for its chain, as when its node stops responding.

        Return the function that wakes its transport, for as long as the process needs to find its lease taken.
        """
        predecessor = self.process_of(site)
        thaw = self.freeze(site)
        self.clock.kill(self.clock.detach_main_task(predecessor))

        def wake():
            thaw()
            self.clock.at(self.clock.now + BEAT_S, partial(self.clock.kill, predecessor))

        return wake

    def begin_stalls(self, count):
        """Inject stalls beside the search's other faults, which do not depend on these draws."""
        self.clock.spawn(partial(self._stall, random.Random(f"stalls {self.rng.getstate()}"), count))

    def _stall(self, rng, count):
        while count:
            self.clock.sleep(rng.expovariate(1 / EVERY_S))
            processes = {index: self.process_of(site) for index, site in enumerate(self.sites)}
            running = [
                index for index, each in processes.items() if each and not (each.killed or each.frozen)
            ]
            if (len(running) < min(2, len(self.sites)) and rng.random() < 0.8) or not running:
                continue
            count -= 1
            site, seconds = self.sites[rng.choice(running)], rng.choice(SECONDS)
            name = rng.choice(["hang", "freeze", "abandon"])
            self.note(f"{name} (island {site.island.id}) for {seconds} s")
            self.note_stall(site, seconds, is_silent=name != "hang")
            if name == "hang":
                self.hang(site, seconds)
            elif name == "freeze":
                self.clock.at(self.clock.now + seconds, self.freeze(site))
            else:
                self._wake_beside_successor(site, self.abandon(site), rng.uniform(0, seconds))

    def _wake_beside_successor(self, site, wake, after_s):
        jobs, runs = site.jobs, self.runs
        if self.clock.wait_for(lambda: site.jobs > jobs, 20 * EVERY_S):
            self.clock.sleep(after_s)
            if self.runs == runs:  # an operator cancels all jobs before starting a run again
                self.note(f"the predecessor of island {site.island.id} wakes")
                wake()

    def note_stall(self, site, seconds, *, is_silent):
        """Tell the search's requirements of a fault."""
