"""The arms of the benchmark: their islands, links and settings. All times are in steps of the fastest island."""

import math
import random
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from benchmarks import campaign
from benchmarks.harness.releases import REPO
from benchmarks.quality_study.settings import Settings
from torchtitan_diloco.sweep.grid import flatten

RECIPE = REPO / "train_configs" / "14b_decoupled.toml"
STEPS = 6000
"""The length of the headline run: 100 rounds of the recipe's H."""
WARM_UP = 0.02
"""The share of a run's steps, as in the recipe."""
RATE = "optimizer.lr"
RATES = (0.002, 0.0028, 0.004, 0.0056, 0.008, 0.011, 0.016)
OUTER_RATE, MOMENTUM = "semi_sync.outer.lr", "semi_sync.outer.momentum"
OUTER_RATES = (0.4, 0.6, 0.8, 1.0, 1.3, 1.7)
MOMENTA = (0.0, 0.3, 0.5, 0.7, 0.8, 0.9)


@dataclass(frozen=True)
class Link:
    """A link as `plan` predicts it for the recipe, so that the small model is as slow to send as the recipe's.

    Attributes:
        wan: The argument of `plan --wan`.
        model_steps: The time to send the model once in float32.
        exchange_steps: The time from sending one of the recipe's fragments to receiving its result, with the hub's work.
    """

    wan: str
    model_steps: float
    exchange_steps: float


RECIPE_LINK = Link("2Gbit,25ms", 36.3, 1.0)
SLOW_LINK = Link("300Mbit,25ms", 242.0, 3.6)


@dataclass(frozen=True)
class Arm:
    """A method on some islands.

    Attributes:
        slowdowns: Each island's step time. The first island is the fastest.
        queued: Whether the islands train only during the jobs of `queue_calendar`.
    """

    name: str
    method: Literal["alone", "ours", "torchft"]
    slowdowns: tuple[float, ...] = (1.0,)
    link: Link = RECIPE_LINK
    queued: bool = False

    @property
    def compute(self) -> float:
        """The islands' compute, as a multiple of the fastest island's."""
        jobs = queue_calendar(STEPS) if self.queued else [[(0, STEPS)]] * len(self.slowdowns)
        return (
            sum(allocated(own) / slowdown for own, slowdown in zip(jobs, self.slowdowns, strict=True)) / STEPS
        )


THREE_SPEEDS = (1.0, 1.5, 2.0)
ALONE = Arm("alone", "alone")
FLEET = Arm("three speeds", "ours", THREE_SPEEDS)
FLEET_SLOW_LINK = Arm("three speeds, slow link", "ours", THREE_SPEEDS, SLOW_LINK)
QUARTER_SPEED = Arm("two at a quarter of the speed", "ours", (1.0, 4.0, 4.0))
QUARTER_SPEED_SLOW_LINK = Arm("two at a quarter of the speed, slow link", "ours", (1.0, 4.0, 4.0), SLOW_LINK)
QUEUED = Arm("two at a third of the speed, all queued", "ours", (1.0, 3.0, 3.0), queued=True)
TORCHFT = Arm("TorchFT", "torchft", THREE_SPEEDS)
TORCHFT_SLOW_LINK = Arm("TorchFT, slow link", "torchft", THREE_SPEEDS, SLOW_LINK)


@dataclass(frozen=True)
class Search:
    """The search begins at the best of ``starts``, and moves along the ``ladders`` of the keys that this start has."""

    starts: Sequence[Settings]
    ladders: Mapping[str, Sequence[float]]


SEARCHES = {
    "alone": Search(
        [{RATE: 0.0056}, {RATE: 0.0056, OUTER_RATE: 0.8, MOMENTUM: 0.3, "semi_sync.sync_every": 20}],
        {
            RATE: RATES,
            MOMENTUM: MOMENTA,
            OUTER_RATE: OUTER_RATES,
            "semi_sync.sync_every": (5, 10, 20, 60, 120),
        },
    ),
    "ours": Search(
        [{RATE: 0.0056, OUTER_RATE: 0.8, MOMENTUM: 0.3}],
        {RATE: RATES, MOMENTUM: MOMENTA, OUTER_RATE: OUTER_RATES},
    ),
    "torchft": Search(
        [
            {
                RATE: 0.0056,
                OUTER_RATE: 0.8,
                MOMENTUM: 0.7,
                "fragments": 20,
                "turn": 6,
                "hidden": 1.0,
                "alpha": 0.5,
            }
        ],
        {
            "turn": (6, 12, 18, 30),
            MOMENTUM: MOMENTA,
            RATE: RATES,
            OUTER_RATE: OUTER_RATES,
            "alpha": (0.0, 0.25, 0.5, 0.75),
            "fragments": (5, 10, 20, 40),
            "hidden": (0.0, 0.5, 1.0),
        },
    ),
}
"""By method. `TorchFTSchedule` explains TorchFT's keys."""


@dataclass(frozen=True)
class TorchFTSchedule:
    """When TorchFT's islands exchange. Each takes steps in proportion to its speed, so that none waits for another.

    Attributes:
        turn: The fastest island's steps from one fragment to the next. Every slowdown must divide it.
        hidden: The share of an all-reduce that the sync delay should cover.
    """

    arm: Arm
    fragments: int
    turn: int
    hidden: float

    @property
    def all_reduce_steps(self) -> float:
        """The time of a fragment's ring all-reduce, at the link's full rate and without latency or CPU time."""
        islands = len(self.arm.slowdowns)
        return self.arm.link.model_steps / self.fragments * 2 * (islands - 1) / islands

    @property
    def turn_steps(self) -> float:
        """The time of a turn, with the wait for the part of the all-reduce that the shortest delay leaves."""
        covered = min(self.delay(island) * slowdown for island, slowdown in enumerate(self.arm.slowdowns))
        return self.turn + max(0.0, self.all_reduce_steps - covered)

    def own_turn(self, island: int) -> int:
        return round(self.turn / self.arm.slowdowns[island])

    def delay(self, island: int) -> int:
        """Return the island's sync delay. TorchFT allows only one fragment in flight."""
        wanted = math.ceil(self.hidden * self.all_reduce_steps / self.arm.slowdowns[island])
        return min(wanted, self.own_turn(island) - 1)


@dataclass(frozen=True)
class Run:
    """One annealed run. ``steps`` is the time that it is given, and ``settings`` is a point of the method's search."""

    arm: Arm
    steps: int
    seed: int
    settings: Mapping[str, Any] = field(default_factory=dict)

    @property
    def schedule(self) -> TorchFTSchedule:
        return TorchFTSchedule(self.arm, *(self.settings[key] for key in ("fragments", "turn", "hidden")))

    @property
    def turns(self) -> int:
        """The turns for which TorchFT has time."""
        return round(self.steps / self.schedule.turn_steps)

    def island_settings(self, island: int) -> Settings:
        """Return the TOML keys that an island adds to base.toml."""
        steps = self.steps
        if self.arm.method == "ours":
            method = dict(flatten(tomllib.loads(RECIPE.read_text())["semi_sync"], "semi_sync."))
        elif self.arm.method == "torchft":
            own_turn = self.schedule.own_turn(island)
            steps = self.turns * own_turn
            method = {
                "semi_sync.fragments": self.schedule.fragments,
                "semi_sync.sync_every": self.schedule.fragments * own_turn,
                "semi_sync.overlap": self.schedule.delay(island),
                "semi_sync.mix_alpha": self.settings["alpha"],
                "transport.kind": "gloo",
            }
        elif OUTER_RATE in self.settings:
            method = {
                "semi_sync.method": "diloco",
                "semi_sync.outer.adaptive": True,
                "semi_sync.found": "any",
            }
        else:
            method = {"semi_sync.method": "none"}
        length = {"training.steps": steps, "lr_scheduler.warmup_steps": math.ceil(WARM_UP * steps)}
        searched = {key: value for key, value in self.settings.items() if "." in key}
        return method | length | searched | {"semi_sync.num_islands": len(self.arm.slowdowns)}


Jobs = Sequence[tuple[float, float]]


def allocated(jobs: Jobs, until: float = math.inf) -> float:
    """Return the time that the jobs last before ``until``."""
    return sum(max(0.0, min(end, until) - begin) for begin, end in jobs)


def queue_calendar(steps: int) -> list[Jobs]:
    """Return three sites' jobs in three weeks of `benchmarks.campaign`, scaled so that the first site's last ``steps``."""
    rng = random.Random(0)
    sites = [list(campaign.allocations(rng, 3 * campaign.WEEK_S)) for _ in range(3)]
    scale = steps / allocated(sites[0])
    return [[(round(begin * scale), round(end * scale)) for begin, end in jobs] for jobs in sites]
