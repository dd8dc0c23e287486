"""The four ways to spend a calendar, their settings, and the length that each gives its learning-rate schedule."""

import math
from dataclasses import dataclass
from functools import cached_property

from benchmarks.speed_up.arms import (
    ADAPTIVE,
    FADE,
    MOMENTUM,
    RATE,
    RECIPE_SPEEDS,
    SMALL,
    SYNC_EVERY,
    WARM_UP,
    Arm,
    Run,
)
from benchmarks.speed_up.campaign.calendar import Calendar
from benchmarks.speed_up.campaign.init_file import HUB_SITES, LIGHTHOUSE_SITES, written_by_init
from benchmarks.speed_up.search import Search
from harness.measured_settings import BARE_TRAINER, SHORT_TIMEOUTS, SMALL_HUB
from harness.settings import Settings

STEPS_PER_HOUR = 50
"""Of the fastest site, so a job has 1,200 steps."""
PACE_S = 0.1
HOUR_S = STEPS_PER_HOUR * PACE_S
"""The real seconds of one hour of the calendar."""
BATCH = 16
STEP_TOKENS = BATCH * 32
SAVE_EVERY = 60
HEARTBEAT_TIMEOUT_S = 1.5
"""The recipes' minute would be 0.08 s, which two shared cores cannot meet."""
METHOD = "semi_sync.method"
SHARE = "share"
"""The key of the part of `Campaign.possible_steps` that a run is planned to reach."""

HUB = Arm("hub", "ours", RECIPE_SPEEDS, model=SMALL)
LIGHTHOUSE = Arm("lighthouse", "lighthouse", RECIPE_SPEEDS, model=SMALL)
STOCK = Arm("torchft", "torchft", RECIPE_SPEEDS, model=SMALL)
ALONE = Arm("alone", "alone", model=SMALL)

TRIAL_STEPS = 106 * STEPS_PER_HOUR
"""In the calendar of the tuning seed, each site has had two jobs by then."""
SEARCH = Search([{RATE: rate} for rate in (0.016, 0.011, 0.008)], trials=3, steps=TRIAL_STEPS)
"""Every arm tunes only its inner rate."""
ARMS = (HUB, LIGHTHOUSE, STOCK, ALONE)
STOCK_METHOD = {
    METHOD: "diloco",
    SYNC_EVERY: 60,
    "semi_sync.fragments": 3,  # TorchTitan divides a model by layers, and this one into at most three
    "semi_sync.overlap": 2,
    "semi_sync.mix_alpha": 0.25,
}
LONE_METHOD = {METHOD: "diloco", SYNC_EVERY: 20, ADAPTIVE: True, MOMENTUM: 0.5, FADE: 0.5}
"""The outer step is the default one, as in our arms."""


@dataclass(frozen=True)
class Campaign(Run):
    """A run that follows the calendar of its seed. ``steps`` is the calendar's length, with the times in a queue."""

    @property
    def hours(self) -> float:
        return self.steps / STEPS_PER_HOUR

    @cached_property
    def calendar(self) -> Calendar:
        return Calendar.draw(self.seed, self.hours)

    def possible_steps(self, until_h: float = math.inf) -> float:
        """Return the progress that the calendar allows, without start-ups, stalls or crashes.

        Our schedules follow the merged tokens, so the steps of all sites add up. TorchFT's sites share one step count.
        """
        slowdowns = self.arm.slowdowns
        if self.arm == LIGHTHOUSE:
            return self.calendar.longest_history([1 / each for each in slowdowns], until_h) * STEPS_PER_HOUR
        total = 0.0
        for begin, end, sites in self.calendar.periods(len(slowdowns)):
            speed = bool(sites) if self.arm == STOCK else sum(1 / slowdowns[site] for site in sites)
            total += max(0.0, min(end, until_h) - begin) * speed
        return total * STEPS_PER_HOUR

    @property
    def planned_steps(self) -> int:
        """The length of the schedule, in whole sync intervals of every arm."""
        interval = STOCK_METHOD[SYNC_EVERY]
        return interval * round(self.settings[SHARE] * self.possible_steps() / interval)

    def all_settings(self, island: int) -> Settings:
        """Our arms have the defaults, as a file of `init` does."""
        if self.arm in (HUB, LIGHTHOUSE):
            return self.island_settings(island)
        return BARE_TRAINER | SMALL_HUB | SHORT_TIMEOUTS | super().all_settings(island)

    def island_settings(self, island: int) -> Settings:
        shared = {
            RATE: self.settings[RATE],
            "training.steps": self.planned_steps,
            "training.local_batch_size": BATCH,
            "lr_scheduler.warmup_steps": math.ceil(WARM_UP * self.planned_steps),
            "semi_sync.num_islands": len(self.arm.slowdowns),
            "checkpoint.enable": True,
            "checkpoint.interval": SAVE_EVERY,
            "lighthouse.heartbeat_timeout_s": HEARTBEAT_TIMEOUT_S,
            "hub.heartbeat_timeout_s": HEARTBEAT_TIMEOUT_S,
        }
        own = {HUB: self._hub, LIGHTHOUSE: self._lighthouse, STOCK: self._stock, ALONE: self._alone}[self.arm]
        return self._from_init() | shared | own(island)

    def _from_init(self) -> Settings:
        """Our arms take the whole file, and the baselines its inner optimizer and schedule."""
        written = written_by_init(LIGHTHOUSE_SITES if self.arm == LIGHTHOUSE else HUB_SITES)
        if self.arm in (HUB, LIGHTHOUSE):
            return written
        return {
            key: value for key, value in written.items() if key.startswith(("optimizer.", "lr_scheduler."))
        }

    def pace_s(self, island: int) -> float:
        """Return the time of a step, which is in proportion to the batch."""
        batch = self.island_settings(island)["training.local_batch_size"]
        return PACE_S * self.arm.slowdowns[island] * batch / BATCH

    def _scaled(self) -> Settings:
        return {
            "training.tokens": self.planned_steps * STEP_TOKENS,
            # Validation reads two steps' worth of text, after as many steps as in the file of `init`.
            "validation.sequences": 2 * BATCH,
            "validation.freq": self._from_init()["checkpoint.interval"],
        }

    def _hub(self, island: int) -> Settings:
        """The first job waits half an hour for the others."""
        return self._scaled() | {"island.found_after_s": HOUR_S / 2, "hub.save_interval_s": HOUR_S}

    def _lighthouse(self, island: int) -> Settings:
        return self._scaled() | {
            "transport.kind": "gloo",
            "island.rewarm_steps": 20,
            "transport.exchange_timeout_s": 2 * HEARTBEAT_TIMEOUT_S,
            "lighthouse.join_timeout_s": HEARTBEAT_TIMEOUT_S,
            "lighthouse.patience_s": 24 * HOUR_S,  # the calendar has no other job for a site that requeues
            "walltime.margin_s": HOUR_S / 5,  # Slurm's warning comes before this margin
        }

    def _stock(self, island: int) -> Settings:
        """Give a slow site a smaller batch, so that none waits for another. A heal requires equal step counts."""
        batch = round(BATCH / self.arm.slowdowns[island])
        return STOCK_METHOD | {
            "training.local_batch_size": batch,
            RATE: self.settings[RATE] * math.sqrt(batch / BATCH),
            "transport.kind": "gloo",
            "transport.exchange_timeout_s": 4 * HEARTBEAT_TIMEOUT_S,  # an all-reduce also waits for a heal
            "lighthouse.join_timeout_s": 60.0,  # TorchFT's default; a site that misses a quorum must heal
        }

    def _alone(self, island: int) -> Settings:
        return LONE_METHOD | {"checkpoint.keep_latest_k": 2, "hub.save_interval_s": HOUR_S}
