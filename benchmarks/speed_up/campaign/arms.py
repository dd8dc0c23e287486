"""The four ways to spend a calendar, their settings, and the length that each gives its learning-rate schedule."""

import math
from dataclasses import dataclass
from functools import cached_property

from benchmarks.speed_up.arms import (
    ADAPTIVE,
    DECOUPLED,
    RATE,
    RECIPE_SPEEDS,
    SMALL,
    SYNC_EVERY,
    WARM_UP,
    Arm,
    Run,
)
from benchmarks.speed_up.campaign.calendar import Calendar
from benchmarks.speed_up.search import OUTER_LADDERS, OUTER_STEP, Search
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
SCALED_RATE = "scaled_rate"
"""The key that scales each site's inner rate by the square root of its batch."""
SHARE = "share"
"""The key of the part of `Campaign.possible_steps` that a run is planned to reach."""

HUB = Arm("hub", "ours", RECIPE_SPEEDS, model=SMALL)
LIGHTHOUSE = Arm("lighthouse", "lighthouse", RECIPE_SPEEDS, model=SMALL)
STOCK = Arm("torchft", "torchft", RECIPE_SPEEDS, model=SMALL)
ALONE = Arm("alone", "alone", model=SMALL)

TRIALS = 9
TRIAL_STEPS = 106 * STEPS_PER_HOUR
"""In the calendar of the tuning seed, each site has had two jobs by then."""
RATES = {RATE: (0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128)}
START = {RATE: 0.008, SYNC_EVERY: 60}
STREAMING = {"semi_sync.fragments": 3, "semi_sync.overlap": 2, "semi_sync.mix_alpha": 0.25}
"""TorchTitan divides a model by layers, and this one into at most three fragments."""
STOCK_DILOCO = START | {METHOD: "diloco"} | STREAMING
STOCK_LOCAL_SGD = START | {METHOD: "local_sgd"}
STOCK_TRIALS = [
    STOCK_DILOCO,
    STOCK_LOCAL_SGD,
    *(STOCK_DILOCO | {RATE: rate} for rate in (0.004, 0.016)),
    *(STOCK_DILOCO | {SYNC_EVERY: steps} for steps in (30, 120)),
    STOCK_LOCAL_SGD | {RATE: 0.016, SCALED_RATE: True},
    *(STOCK_DILOCO | {RATE: rate, SCALED_RATE: True} for rate in (0.008, 0.011)),
]
"""TorchTitan fixes the outer step, so the trials vary what it does let a user set."""
LONE_DILOCO = {METHOD: "diloco", SYNC_EVERY: 20} | OUTER_STEP
SEARCHES = {
    HUB: Search([START | OUTER_STEP], RATES | OUTER_LADDERS, TRIALS, TRIAL_STEPS),
    LIGHTHOUSE: Search([START | OUTER_STEP], RATES | OUTER_LADDERS, TRIALS, TRIAL_STEPS),
    STOCK: Search(STOCK_TRIALS, {}, TRIALS, TRIAL_STEPS),
    ALONE: Search(
        [{RATE: rate} | method for rate in (0.008, 0.016) for method in (LONE_DILOCO, {METHOD: "none"})],
        RATES | OUTER_LADDERS,
        TRIALS,
        TRIAL_STEPS,
    ),
}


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
        periods = (
            self.calendar.periods_with_model()
            if self.arm == LIGHTHOUSE
            else self.calendar.periods(len(slowdowns))
        )
        total = 0.0
        for begin, end, sites in periods:
            speed = bool(sites) if self.arm == STOCK else sum(1 / slowdowns[site] for site in sites)
            total += max(0.0, min(end, until_h) - begin) * speed
        return total * STEPS_PER_HOUR

    @property
    def planned_steps(self) -> int:
        """The length of the schedule, in whole sync intervals."""
        interval = self.settings.get(SYNC_EVERY, 1)
        return interval * round(self.settings[SHARE] * self.possible_steps() / interval)

    def island_settings(self, island: int) -> Settings:
        shared = {
            "training.steps": self.planned_steps,
            "training.local_batch_size": BATCH,
            "lr_scheduler.warmup_steps": math.ceil(WARM_UP * self.planned_steps),
            "semi_sync.num_islands": len(self.arm.slowdowns),
            "checkpoint.enable": True,
            "checkpoint.interval": SAVE_EVERY,
            "checkpoint.keep_latest_k": 2,
            "lighthouse.heartbeat_timeout_s": HEARTBEAT_TIMEOUT_S,
            "hub.heartbeat_timeout_s": HEARTBEAT_TIMEOUT_S,
        }
        own = {HUB: self._hub, LIGHTHOUSE: self._lighthouse, STOCK: self._stock, ALONE: self._alone}[self.arm]
        settings = shared | own(island) | {key: value for key, value in self.settings.items() if "." in key}
        if self.settings.get(SCALED_RATE):
            settings[RATE] *= math.sqrt(settings["training.local_batch_size"] / BATCH)
        return settings

    def pace_s(self, island: int) -> float:
        """Return the time of a step, which is in proportion to the batch."""
        batch = self.island_settings(island)["training.local_batch_size"]
        return PACE_S * self.arm.slowdowns[island] * batch / BATCH

    def _budget(self) -> Settings:
        return {"training.tokens": self.planned_steps * STEP_TOKENS, "data.assignment": "elastic"}

    def _hub(self, island: int) -> Settings:
        """Return the settings of `14b_decoupled`, with H = 60. The first job waits half an hour for the others."""
        return (
            DECOUPLED | self._budget() | {"island.found_after_s": HOUR_S / 2, "hub.save_interval_s": HOUR_S}
        )

    def _lighthouse(self, island: int) -> Settings:
        """Return the settings of `llama3_8b`, with each site's H in proportion to its speed."""
        slowdown = self.arm.slowdowns[island]
        return self._budget() | {
            METHOD: "diloco",
            ADAPTIVE: True,
            "semi_sync.fragments": 10,
            "semi_sync.overlap": 6,
            "semi_sync.apply": "rebase",
            "semi_sync.codec.wire": "int4",
            "island.own_sync_every": round(self.settings[SYNC_EVERY] / slowdown),
            "checkpoint.interval": round(SAVE_EVERY / slowdown),
            "transport.kind": "gloo",
            "transport.exchange_timeout_s": 2 * HEARTBEAT_TIMEOUT_S,
            "lighthouse.first_island": 0,
            "lighthouse.join_timeout_s": HEARTBEAT_TIMEOUT_S,
            "lighthouse.patience_s": 24 * HOUR_S,  # the calendar has no other job for a site that requeues
        }

    def _stock(self, island: int) -> Settings:
        """Give a slow site a smaller batch, so that none waits for another. A heal requires equal step counts."""
        return {
            "training.local_batch_size": round(BATCH / self.arm.slowdowns[island]),
            "transport.kind": "gloo",
            "transport.exchange_timeout_s": 4 * HEARTBEAT_TIMEOUT_S,  # an all-reduce also waits for a heal
            "lighthouse.join_timeout_s": 60.0,  # TorchFT's default; a site that misses a quorum must heal
        }

    def _alone(self, island: int) -> Settings:
        return {ADAPTIVE: True, "hub.save_interval_s": HOUR_S} if self.settings[METHOD] == "diloco" else {}
