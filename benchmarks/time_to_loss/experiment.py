"""The experiment's file, and the link that follows from it."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import tomli

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.planning.link import parse_link
from torchtitan_diloco.planning.scenario import build_scenario
from torchtitan_diloco.planning.timing import TCP_EFFICIENCY
from torchtitan_diloco.sweep.grid import flatten

REPO = Path(__file__).parents[2]
DEFAULT = Path(__file__).with_name("experiment.toml")
ARMS = ALONE, BEST_ALONE, OURS, TORCHFT, DATA_PARALLEL = (
    "alone", "best_alone", "ours", "torchft", "data_parallel",
)  # fmt: skip

Settings = dict[str, Any]
"""Values by dotted TOML key."""


@dataclass(frozen=True, slots=True)
class Fault:
    """An island is killed ``at`` a time and restarted ``down`` later, both in steps of the fastest island."""

    island: int
    at: int
    down: int


@dataclass(frozen=True, slots=True)
class Arm:
    """Each of ``methods`` is tried on top of ``settings``, and the search continues from the best."""

    settings: Settings
    search: dict[str, list[float]]
    methods: dict[str, Settings] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Experiment:
    """See experiment.toml. The arms' settings include the common ones."""

    pace_s: float
    slowdowns: list[float]
    target_steps: int
    limit_steps: int
    trials: int
    text: str
    held_out_sequences: int
    faults: list[Fault]
    reference: dict[str, Any]
    arms: dict[str, Arm]


@dataclass(frozen=True, slots=True)
class ScaledLink:
    """The reference run's link, scaled to the benchmark's model and step time.

    Attributes:
        rate: Bit/s.
        transfer_s: Time to send the model once in float32.
        reference_step_s: Step time of the reference run's fastest island.
    """

    rate: float
    delay_s: float
    transfer_s: float
    parameters: int
    reference_parameters: int
    reference_step_s: float

    def all_reduce_s(self, islands: int, value_bytes: int) -> float:
        """Return the time of a ring all-reduce of the whole model on a full link."""
        return self.transfer_s * value_bytes / 4 * 2 * (islands - 1) / islands


def scale_link(experiment: Experiment, parameters: int) -> ScaledLink:
    """Return the link on which a model takes as many steps to send as the reference run's does."""
    reference = experiment.reference
    file, link = REPO / reference["file"], parse_link(reference["wan"])
    planned = build_scenario(load_config(file, reference["overrides"]).with_model().config, [link], near=file)
    step_s = min(island.pace.step_s for island in planned.islands)
    time_scale = experiment.pace_s / step_s
    rate = link.rate * parameters / planned.parameters / time_scale
    transfer_s = 4 * parameters / (rate * TCP_EFFICIENCY)
    return ScaledLink(8 * rate, link.delay_s * time_scale, transfer_s, parameters, planned.parameters, step_s)


def nested(settings: Settings) -> dict[str, Any]:
    """The inverse of `dotted`."""
    root: dict[str, Any] = {}
    for key, value in settings.items():
        *path, name = key.split(".")
        table = root
        for part in path:
            table = table.setdefault(part, {})
        table[name] = value
    return root


def load_experiment(path: Path = DEFAULT, recipe: Path | None = None) -> Experiment:
    """Read the file. The [semi_sync] section of a ``recipe`` replaces that of our arm. Raises UserError."""
    table = _read(path)
    try:
        common, arms = dict(flatten(table.pop("common"))), table.pop("arms")
        faults = [Fault(**fault) for fault in table.pop("faults")]
        if recipe is not None:
            if not (semi_sync := _read(recipe).get("semi_sync")):
                raise UserError(f"--recipe: {recipe} has no [semi_sync] section")
            arms[OURS]["settings"]["semi_sync"] = semi_sync
            for method in arms[OURS].get("methods", {}).values():
                method.pop("semi_sync", None)
        arms = {name: _arm(common, **arm) for name, arm in arms.items()}
        experiment = Experiment(**table, faults=faults, arms=arms)
        problems = list(_problems(experiment))
    except (KeyError, TypeError, AttributeError) as error:
        raise UserError(
            f"{path}: a key is missing, unknown or of the wrong type ({error}); see {DEFAULT}"
        ) from None
    if problems:
        raise UserError("\n".join(f"{path}: {problem}" for problem in problems))
    return experiment


def _arm(
    common: Settings,
    settings: dict[str, Any] | None = None,
    search: dict[str, Any] | None = None,
    methods: dict[str, Any] | None = None,
) -> Arm:
    choices = {name: dict(flatten(table)) for name, table in (methods or {}).items()}
    return Arm(common | dict(flatten(settings or {})), dict(flatten(search or {})), choices)


def _read(path: Path) -> dict[str, Any]:
    try:
        return tomli.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise UserError(f"{path}: {error}") from None


def _problems(experiment: Experiment) -> Iterator[str]:
    slowdowns, back = experiment.slowdowns, 0
    for name in ("pace_s", "target_steps", "limit_steps", "trials", "held_out_sequences"):
        if not 0 < getattr(experiment, name) < math.inf:
            yield f"{name}: give a positive number"
    if not isinstance(experiment.text, str) or not experiment.text:
        yield 'text: give "gcide" or an input of `data prepare`'
    if len(slowdowns) < 2 or not slowdowns[0] == min(slowdowns) == 1:
        yield "slowdowns: give at least two, starting with 1 for the fastest island"
    if sorted(experiment.arms) != sorted(ARMS):
        yield f"arms: give exactly {', '.join(ARMS)}"
    if sorted(experiment.reference) != ["file", "overrides", "wan"]:
        yield "reference: give exactly file, overrides and wan"
    for fault in experiment.faults:
        if fault.island not in range(len(slowdowns) - 1):
            yield f"faults: island {fault.island} cannot fail; choose from 0 to {len(slowdowns) - 2}"
        if fault.at <= back or fault.down <= 0:
            yield "faults: each needs a positive `down`, and must begin after the previous one has ended"
        back = fault.at + fault.down
