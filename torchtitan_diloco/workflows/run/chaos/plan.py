"""The kinds of faults, and their schedules, which are scripted or drawn from a seed."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Literal, cast, get_args

import tomli

from torchtitan_diloco.errors import UserError

Kind = Literal["kill", "freeze", "walltime", "meeting", "cut", "slow", "nan", "disk_full"]
"""Fault to inject:
    kill: SIGKILL to all processes of an island.
    freeze: SIGSTOP to its trainers.
    walltime: SIGTERM to its trainers, which save and exit.
    meeting: SIGKILL to the Lighthouse or hub.
    cut: Silently block traffic between an island and the hub.
    slow: Throttle that traffic.
    nan: Set one weight of an island to NaN.
    disk_full: Prevent an island's trainers from growing any file.
"""

KINDS: tuple[str, ...] = get_args(Kind)
WITHOUT_ISLAND = ("meeting",)
NEED_HUB = ("cut", "slow")
"""Faults that act on the proxy between an island and the hub. Gloo islands connect directly and have no proxy."""
SHORTEST_S, LONGEST_S = 2.0, 15.0
"""Default duration range of a random fault."""


@dataclass(frozen=True, slots=True, order=True)
class Fault:
    """A scheduled fault.

    Attributes:
        at_s: Seconds after every island has committed a slot.
        island: Target island, or None for the Lighthouse or hub.
        lasts_s: Seconds until the fault is reverted or the killed process restarts.
    """

    at_s: float
    kind: Kind
    island: int | None
    lasts_s: float


@dataclass(frozen=True, slots=True)
class Plan:
    """A fault schedule.

    Attributes:
        duration_s: Seconds until the run is drained.
        slow_mbit: Bandwidth of a throttled link in each direction.
    """

    faults: tuple[Fault, ...]
    duration_s: float
    seed: int
    slow_mbit: float

    @property
    def needs_hub(self) -> bool:
        return any(fault.kind in NEED_HUB for fault in self.faults)


def load_plan(path: Path, islands: Collection[int], *, seed: int | None = None) -> Plan:
    """Load a plan; ``seed`` overrides the file's seed. Raise UserError naming any invalid key."""
    try:
        return _plan(tomli.loads(path.read_text(encoding="utf-8-sig")), islands, seed)
    except OSError as error:
        raise UserError(f"--plan {path}: cannot be read: {error.strerror}") from None
    except (tomli.TOMLDecodeError, UnicodeDecodeError) as error:
        raise UserError(f"--plan {path}: is not valid TOML: {error}") from None
    except UserError as error:
        raise UserError(f"--plan {path}: {error}") from None


def _plan(data: dict[str, Any], islands: Collection[int], seed: int | None) -> Plan:
    _require_known(data, ("duration_s", "seed", "slow_mbit", "faults", "random"), "")
    if "duration_s" not in data:
        raise UserError("duration_s is missing; give the seconds that the run is to last")
    duration_s = _number(data["duration_s"], "duration_s")
    drawn_seed = data.get("seed", 0) if seed is None else seed
    if type(drawn_seed) is not int:
        raise UserError(f"seed = {drawn_seed!r}: give a whole number")
    tables = data.get("faults", [])
    if not isinstance(tables, list):
        raise UserError("faults are tables: write [[faults]]")
    faults = [_scripted(table, f"faults[{i}].", islands, duration_s) for i, table in enumerate(tables)]
    if "random" in data:
        faults += _drawn(data["random"], islands, duration_s, drawn_seed)
    slow_mbit = _number(data.get("slow_mbit", 1.0), "slow_mbit")
    return Plan(tuple(sorted(faults, key=lambda f: f.at_s)), duration_s, drawn_seed, slow_mbit)


def draw(
    count: int,
    kinds: Sequence[Kind],
    lasts_s: tuple[float, float],
    islands: Sequence[int],
    duration_s: float,
    seed: int,
) -> list[Fault]:
    """``count`` faults of a Poisson process: given their number, their moments are independent and uniform."""
    random = Random(f"chaos-{seed}")
    faults = []
    for _ in range(count):
        kind = random.choice(kinds)
        island = None if kind in WITHOUT_ISLAND else random.choice(islands)
        faults.append(Fault(random.uniform(0, duration_s), kind, island, random.uniform(*lasts_s)))
    return faults


def _require_known(table: object, keys: Sequence[str], where: str) -> None:
    if not isinstance(table, Mapping):
        raise UserError(f"{where} is not a table")
    for key in table:
        if key not in keys:
            raise UserError(f"{where}{key} is not a valid key; choose from {', '.join(keys)}")


def _number(value: Any, key: str) -> float:
    if type(value) not in (int, float) or not 0 < value < 1e7:
        raise UserError(f"{key} = {value!r}: give a number above 0 and below 10,000,000")
    return float(value)


def _kind(value: object, key: str) -> Kind:
    if value not in KINDS:
        raise UserError(f"{key} = {value!r}: give one of {', '.join(KINDS)}")
    return cast(Kind, value)


def _scripted(table: Any, where: str, islands: Collection[int], duration_s: float) -> Fault:
    _require_known(table, ("at_s", "kind", "island", "lasts_s"), where)
    kind = _kind(table.get("kind"), f"{where}kind")
    at_s = _number(table["at_s"], f"{where}at_s") if "at_s" in table else None
    if at_s is None or at_s >= duration_s:
        raise UserError(f"{where}at_s = {at_s}: give seconds from 0 to duration_s ({duration_s:g})")
    island = table.get("island")
    if kind in WITHOUT_ISLAND and island is not None:
        raise UserError(f"{where}island: {kind} does not target an island; leave it out")
    if kind not in WITHOUT_ISLAND and (isinstance(island, bool) or island not in islands):
        raise UserError(f"{where}island = {island!r}: give one of {sorted(islands)}")
    return Fault(at_s, kind, island, _number(table.get("lasts_s", SHORTEST_S), f"{where}lasts_s"))


def _drawn(table: Any, islands: Collection[int], duration_s: float, seed: int) -> list[Fault]:
    _require_known(table, ("count", "kinds", "lasts_s"), "random.")
    count = table.get("count")
    if type(count) is not int or not 0 < count <= 10_000:
        raise UserError(f"random.count = {count!r}: give a whole number from 1 to 10000")
    kinds = table.get("kinds", ["kill", "freeze", "walltime", "meeting"])
    if not isinstance(kinds, list) or not kinds:
        raise UserError(f"random.kinds = {kinds!r}: give a list of {', '.join(KINDS)}")
    checked = [_kind(kind, "random.kinds") for kind in kinds]
    lasts = table.get("lasts_s", [SHORTEST_S, LONGEST_S])
    is_pair = isinstance(lasts, list) and len(lasts) == 2
    if not is_pair or any(type(each) not in (int, float) for each in lasts) or not 0 < lasts[0] <= lasts[1]:
        raise UserError(f"random.lasts_s = {lasts!r}: give [shortest, longest] in seconds")
    return draw(count, checked, (float(lasts[0]), float(lasts[1])), sorted(islands), duration_s, seed)
