"""The points of a sweep: named arms, each multiplied by a grid of values."""

import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any

import tomli

from torchtitan_diloco.config.parsing.overrides import parse_overrides
from torchtitan_diloco.config.parsing.toml_text import MAX_FILE_BYTES, flatten, too_deep
from torchtitan_diloco.config.parsing.values import WrongValue, parse_text, unknown_key
from torchtitan_diloco.config.schema.fields import keys
from torchtitan_diloco.config.validation.errors import Problems
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.registry import is_option

Axes = dict[str, list[str]]
"""Dotted key -> its values, as command-line text."""

SEED_KEYS = ("debug.seed", "data.seed")
"""They select the initial weights and the sample order. The held-out set depends on neither."""
FOLDER_KEYS = ("job.dump_folder", "job.name")


@dataclass(frozen=True, slots=True)
class Arm:
    """Settings that change together, and the values to try with them. A sweep without arms has one with no name."""

    name: str = ""
    settings: dict[str, str] = field(default_factory=dict)
    axes: Axes = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Point:
    """An arm with one of the ``values`` of each axis."""

    arm: Arm
    values: dict[str, str]

    @property
    def label(self) -> str:
        words = (f"{key.removeprefix('semi_sync.')}={text}" for key, text in self.values.items())
        return " ".join(filter(None, (self.arm.name, *words))) or "base"

    @property
    def overrides(self) -> list[str]:
        return [f"--{key}={text}" for key, text in (self.arm.settings | self.values).items()]


def parse_axes(arguments: Sequence[str]) -> Axes:
    """Parse the ``KEY=A,B,C`` arguments of ``--grid``. Raises UserError."""
    axes: Axes = {}
    for argument in arguments:
        name, equals, values = argument.partition("=")
        key, texts = name.replace("-", "_"), [text.strip() for text in values.split(",")]
        if not (equals and all(texts)):
            raise UserError(f"--grid {argument}: write KEY=A,B,C, such as semi_sync.sync_every=10,20,40")
        if values.lstrip().startswith("["):
            raise UserError(f"--grid {argument}: leave out the brackets; to compare arrays, use --arms")
        if key in axes:
            raise UserError(f"--grid: {key} is given twice; list all its values in one argument")
        _check_values("--grid", key, texts)
        axes[key] = texts
    return axes


def read_arms(path: Path) -> list[Arm]:
    """Read a TOML file with one table of settings per arm. Keys below ``grid`` list values to try. Raises UserError."""
    arms = []
    for name, table in _read_toml(path).items():
        if not isinstance(table, dict):
            raise UserError(f"{path}: {name} is outside an arm; put it below a header such as [baseline]")
        if not (name.strip() and name.isprintable()):
            raise UserError(f"{path}: {name!r} cannot name an arm; use printable characters")
        arm, where = Arm(name), f"{path}: [{name}]"
        for dotted, value in flatten(table):
            key = dotted.removeprefix("grid.")
            if key in arm.settings or key in arm.axes:
                raise UserError(f"{where}: {key} is set twice; remove one")
            if key == dotted and isinstance(value, list) and key in keys() and keys()[key].base != "list":
                raise UserError(f"{where}: {key}: takes one value; to try each of these, write grid.{key}")
            if key == dotted:
                arm.settings[key] = _text(value)
            elif isinstance(value, list) and value:
                arm.axes[key] = [_text(item) for item in value]
            else:
                raise UserError(f"{where}: {dotted}: give an array of the values to try")
            _check_values(where, key, arm.axes.get(key) or [arm.settings[key]])
        arms.append(arm)
    if not arms:
        raise UserError(f"{path}: has no arms; add a table of settings for each, such as [baseline]")
    return arms


def expand(arms: Sequence[Arm], axes: Axes, shared: Sequence[str], seeds: int, max_runs: int) -> list[Point]:
    """Multiply each arm by its own axes and by ``axes``. ``shared`` are the overrides of all points.

    Raises:
        UserError: A key has two sources, or the points times ``seeds`` exceed ``max_runs``.
    """
    fixed = {override.key for override in parse_overrides(shared)}
    for key in sorted(fixed.intersection(SEED_KEYS)):
        raise UserError(f"--{key}: the sweep sets it; use --seeds and --first-seed")
    for key in sorted(fixed & axes.keys()):
        raise UserError(f"--{key}: is also in --grid; remove one")
    for arm in arms:
        for key in sorted((arm.settings.keys() | arm.axes.keys()) & (fixed | axes.keys())):
            raise UserError(f"{key}: is set by arm {arm.name} and on the command line; remove one")
    arms = [Arm(arm.name, arm.settings, arm.axes | axes) for arm in arms]
    count = sum(math.prod(map(len, arm.axes.values())) for arm in arms)
    if count * seeds > max_runs:
        raise UserError(
            f"--max-runs {max_runs}: {count:,} points with {seeds:,} seeds are {count * seeds:,} runs; "
            "try fewer values, or raise the limit"
        )
    return [
        Point(arm, dict(zip(arm.axes, values, strict=True)))
        for arm in arms
        for values in product(*arm.axes.values())
    ]


def edges(point: Point) -> Iterator[tuple[str, str]]:
    """Yield each numeric axis on which the point is "lowest" or "highest". Zero is no edge, as no setting goes below it."""
    for key, texts in point.arm.axes.items():
        own, *values = (_parsed(key, text) for text in (point.values[key], *texts))
        numbers = [value for value in values if type(value) in (int, float)]
        if len(numbers) > 1 and own and own in (min(numbers), max(numbers)):
            yield key, "lowest" if own == min(numbers) else "highest"


def _parsed(key: str, text: str) -> Any:
    """Parse a value. The type of a plug-in's option is checked later, when a point's configuration is loaded."""
    if not is_option(key):
        return parse_text(keys()[key], text)
    try:
        return float(text)
    except ValueError:
        return text


def _check_values(where: str, key: str, texts: Sequence[str]) -> None:
    if key not in keys() and not is_option(key):
        raise UserError(f"{where}: {key}: {unknown_key(key)}")
    if key in SEED_KEYS:
        raise UserError(f"{where}: {key}: the sweep sets it; use --seeds and --first-seed")
    if key in FOLDER_KEYS:
        raise UserError(f"{where}: {key}: the sweep names its runs; --{key} moves the whole sweep")
    seen = set()
    for text in texts:
        try:
            value = repr(_parsed(key, text))
        except WrongValue as error:
            raise UserError(f"{where}: {key}: {error}") from None
        if value in seen:
            raise UserError(f"{where}: {key}: {text} is listed twice; remove one")
        seen.add(value)


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
        text = content.decode("utf-8-sig")
    except OSError as error:
        raise UserError(f"--arms: {path} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise UserError(f"--arms: {path} is not UTF-8 text") from None
    problems, document = Problems(str(path)), {}
    try:
        document = tomli.loads(text)
    except (ValueError, RecursionError) as error:
        problems.add_syntax_error(text, error)
    if len(content) > MAX_FILE_BYTES or too_deep(document):
        raise UserError(f"--arms: {path} is too large or too deeply nested for a file of settings")
    problems.raise_if_any()
    return document


def _text(value: Any) -> str:
    """Write a TOML value as the command line takes it."""
    return json.dumps(value, default=str) if isinstance(value, bool | list) else str(value)
