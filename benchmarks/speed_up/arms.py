"""The arms of the benchmark: their islands, links and settings. Times are in steps of the fastest island.

A run's length counts steps of one batch. A link's times count the run's own steps, whatever their `BATCHES`.
"""

import math
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from harness.measured_settings import LIGHT_ADAPTIVE_STEP, PUBLISHED_DILOCO
from harness.releases import REPO
from harness.settings import Settings, run_config
from torchtitan_diloco.config.schema.run import RunConfig

RECIPE = REPO / "train_configs" / "14b_decoupled.toml"
STEPS = 6000
"""The length of a fleet's run. With one batch per step, that is 100 rounds of H = 60."""
WARM_UP = 0.02
"""The share of a run's steps, as in the recipe."""
RATE = "optimizer.lr"
OUTER_RATE = "semi_sync.outer.lr"
MOMENTUM = "semi_sync.outer.momentum"
FADE = "semi_sync.outer.fade_ratio"
DECAY = "lr_scheduler.decay_ratio"
ADAPTIVE = "semi_sync.outer.adaptive"
SYNC_EVERY = "semi_sync.sync_every"
INNER_MOMENTUM = "optimizer.beta1"
BATCHES = "batches"
"""How many of the file's batches a step takes at once, in that many times the time. Only the virtual clock has this."""
WARM_START = "warm_start"
"""The steps of a model from which all runs of a seed start, which lowers the noise of their differences."""
TEXT_PER_ISLAND = "text_per_island"
"""Whether each island reads one source of a mixture, instead of a random share of the same samples."""
INNER_DEFAULTS = {INNER_MOMENTUM: 0.9, BATCHES: 1}
"""A run is the same with and without these settings."""
DECOUPLED = {
    "semi_sync.method": "decoupled",
    "semi_sync.found": "any",
    SYNC_EVERY: 60,
    "semi_sync.fragments": 20,
    "semi_sync.overlap": 2,
    "semi_sync.decoupled.quorum": 1,
    "semi_sync.decoupled.max_staleness": 32,
    "semi_sync.merge.method": "mean",
    "semi_sync.codec.wire": "int4",
    ADAPTIVE: True,
    OUTER_RATE: 0.8,
    MOMENTUM: 0.3,
}
"""The recipe's method before tuning. It is a copy, so that the stored runs stay valid when the recipe adopts a result."""


@dataclass(frozen=True)
class Model:
    """A TOML ``file`` beside this module, and its text.

    Attributes:
        dictionaries, documents: Debian's packages dict-NAME, and how many pieces of 1,024 characters to draw from them.
            If the file has several sources, each is one dictionary and gets that many pieces.
        batches: The most that all islands of a run may read.
    """

    file: str
    dictionaries: tuple[str, ...]
    documents: int | None
    batches: int
    held_out_sequences: int

    @property
    def path(self) -> Path:
        return Path(__file__).parent / self.file

    def config(self, settings: Settings) -> RunConfig:
        """Return the file's configuration with these dotted keys. Raises UserError."""
        return run_config(settings, tomllib.loads(self.path.read_text()))


TINY = Model("tiny.toml", ("gcide",), 4096, batches=8000, held_out_sequences=2048)
SMALL = Model("base.toml", ("gcide",), 16384, batches=62_000, held_out_sequences=2048)
LARGE = Model("large.toml", ("gcide", "wn", "foldoc"), None, batches=15_000, held_out_sequences=8192)
LONG_TEXT = replace(LARGE, file="long_text.toml", batches=34_000, held_out_sequences=4096)
THREE_TEXTS = Model(
    "three_texts.toml", ("gcide", "foldoc", "freedict-deu-eng"), 4096, batches=14_400, held_out_sequences=2048
)


@dataclass(frozen=True)
class Link:
    """A link as `plan` predicts it for the recipe, so that a small model is as slow to send as the recipe's.

    Attributes:
        wan: The argument of `plan --wan`.
        model_steps: The time to send the model once in float32.
        exchange_steps: The time from sending one of the recipe's fragments to receiving its result, with the hub's work.
        hub_steps: The part of that time, each way, in which no other fragment can use the hub's link.
    """

    wan: str
    model_steps: float
    exchange_steps: float
    hub_steps: float = 0.0


SHARED_LINK = Link("2Gbit,25ms", 36.3, 1.0, hub_steps=0.24)
"""The hub's link is no faster than one site's."""
FREE_LINK = Link("unlimited", 0.0, 0.0)


@dataclass(frozen=True)
class Arm:
    """A method on some islands. ``slowdowns`` has each island's step time, and the first island is the fastest.

    The method "ours" is the recipe's. Under "equal", a run's settings choose the method, and each island has fixed batches.
    """

    name: str
    method: Literal["alone", "ours", "equal", "lighthouse", "torchft"]
    slowdowns: tuple[float, ...] = (1.0,)
    link: Link = SHARED_LINK
    model: Model = LARGE

    @property
    def compute(self) -> float:
        """The islands' compute, as a multiple of the fastest island's."""
        return sum(1 / slowdown for slowdown in self.slowdowns)


THREE_SPEEDS = (1.0, 1.5, 2.0)
RECIPE_SPEEDS = (1.0, 3.17, 5.17)
"""JUPITER, Leonardo and LUMI, as `plan` predicts them."""
ALONE = Arm("alone, first search", "alone")
FLEET = Arm("the recipe's speeds, first search", "ours", RECIPE_SPEEDS)
ADAMW_ALONE = replace(ALONE, name="alone, AdamW")
ADAMW_FLEET = replace(FLEET, name="the recipe's speeds, AdamW")
SHORT_MUON_ALONE = replace(ALONE, name="alone, Muon, short trials")
SHORT_MUON_FLEET = replace(FLEET, name="the recipe's speeds, Muon, short trials")
MUON_ALONE = replace(ALONE, name="alone, Muon")
MUON_FLEET = replace(FLEET, name="the recipe's speeds, Muon")
TUNED_ALONE = replace(ALONE, name="alone, Muon, tuned schedule")
TUNED_FLEET = replace(FLEET, name="the recipe's speeds, Muon, tuned schedule")
TUNED_FAST_FLEET = Arm("three speeds, Muon, tuned schedule", "ours", THREE_SPEEDS)
FAST_FLEET = Arm("three speeds, Muon", "ours", THREE_SPEEDS)
LONG_INTERVAL_FLEET = replace(FLEET, name="the recipe's speeds, Muon, H = 60")
FIXED_STEP_FLEET = replace(FLEET, name="the recipe's speeds, Muon, fixed outer step")
LOW_MOMENTUM_FLEET = replace(FLEET, name="the recipe's speeds, Muon, outer rate 0.8 and momentum 0.3")
FREE_LINK_FLEET = replace(FLEET, name="the recipe's speeds, Muon, fp32 and an unlimited link", link=FREE_LINK)


@dataclass(frozen=True)
class Run:
    """One annealed run. ``steps`` is its time, in steps of one batch, and ``settings`` is a point of its search."""

    arm: Arm
    steps: int
    seed: int
    settings: Mapping[str, Any] = field(default_factory=dict)

    @property
    def batches_per_step(self) -> int:
        return self.settings.get(BATCHES, 1)

    def config(self, island: int) -> RunConfig:
        """Return an island's configuration. Raises UserError."""
        return self.arm.model.config(self.all_settings(island))

    def all_settings(self, island: int) -> Settings:
        """Return the TOML keys that an island adds to the model's file. An arm changes the published DiLoCo."""
        own = self.island_settings(island)
        return PUBLISHED_DILOCO | (LIGHT_ADAPTIVE_STEP if own.get(ADAPTIVE) else {}) | own

    def island_settings(self, island: int) -> Settings:
        """Return the keys that the arm and its search choose, which identify a stored run."""
        steps = self.steps // self.batches_per_step
        if self.arm.method == "ours":
            method = DECOUPLED
        elif self.arm.method == "equal":
            method = {"semi_sync.method": "diloco"}
        elif OUTER_RATE in self.settings:
            method = {
                "semi_sync.method": "diloco",
                ADAPTIVE: True,
                "semi_sync.found": "any",
            }
        else:
            method = {"semi_sync.method": "none"}
        length = {"training.steps": steps, "lr_scheduler.warmup_steps": math.ceil(WARM_UP * steps)}
        searched = {key: value for key, value in self.settings.items() if "." in key}
        return method | length | searched | {"semi_sync.num_islands": len(self.arm.slowdowns)}
