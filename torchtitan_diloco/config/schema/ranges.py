"""The ranges and markers that the schema's fields declare, as in ``seed: Annotated[int, AT_LEAST_0, Agreed(why)]``.

The marker of a section applies to all of its keys. ``fields.declared`` collects the markers of one class.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from torchtitan_diloco.config.schema.titan_names import PIPELINE_SCHEDULES, is_schedule
from torchtitan_diloco.config.validation.errors import CONTROL
from torchtitan_diloco.outer import registry
from torchtitan_diloco.outer.history.amendments import (
    AMENDABLE,
    BATCH_SCALE,
    LARGEST_BATCH_SCALE,
    LARGEST_LR_SCALE,
    LR_SCALE,
)
from torchtitan_diloco.outer.history.weights import is_weight
from torchtitan_diloco.outer.samples.assignment import expand
from torchtitan_diloco.util import units
from torchtitan_diloco.util.units import epoch_seconds

LONGEST_S = 2_000_000
"""About three weeks. Longer times overflow 32-bit millisecond counters in gloo and the Lighthouse."""

MOST_WORKERS = 64

PERCENTILES = 100
"""The units of ``data.share``."""
SHARE_FORM = 'ranges of the percentiles 0 to 99, such as "0-40" or "90-99,0-14"'

# The reasons that several keys give in their markers.
ONE_MODEL = "islands exchange the parameters of one model"
OF_THE_RUN = "it applies to the whole run"
OF_THE_TABLE = "the [[islands]] table itself sets it"
ONE_LIGHTHOUSE = "the islands of a run share one Lighthouse"
SAME_UPDATE = "every island makes the same optimizer step"
SAME_SHARDS = "rank r of every island holds the same shards"


@dataclass(frozen=True, slots=True)
class Range:
    """A test of one value and its wording: "must be ..."."""

    holds: Callable[[Any], bool]
    wording: str
    near: tuple[str, ...] = ()
    """Candidates for "did you mean" suggestions."""
    plugins: Callable[[], list[str]] = list
    """Returns the names that installed packages add. Called only for an error, since the search is slow."""


def at_least(bound: float, *also: int) -> Range:
    words = "".join(f" or {a}" for a in also)
    return Range(lambda v: v >= bound or v in also, f"at least {bound}{words}")


def between(low: int, high: int) -> Range:
    return Range(lambda v: low <= v <= high, f"from {low} to {high}")


def registered(setting: str) -> Range:
    """Accept the registered names for ``setting``."""
    shipped = registry.SHIPPED[setting]
    words = [json.dumps(name) for name in shipped]
    if setting in registry.EXTENSIBLE:
        words.append("a name that an installed package registers")
    *first, last = words
    return Range(
        lambda v: registry.is_known(setting, v),
        f"{', '.join(first)} or {last}" if first else last,
        shipped,
        lambda: sorted(name for name, package in registry.installed(setting).items() if package),
    )


def _is_shard_range(key: str) -> bool:
    found = re.fullmatch(r"\w+/([0-9]{1,6})-([0-9]{1,6})", key)
    return found is not None and int(found[1]) <= int(found[2])


def _is_pattern(text: str) -> bool:
    try:
        re.compile(text)
    except re.error:
        return False
    return bool(text)


def _is_address(text: str) -> bool:
    try:
        parts = urlsplit(text)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:  # invalid port
        return False


def _names_a_user(address: str) -> bool:
    """Whether the address has credentials, which would leak into logs."""
    return "@" in urlsplit(address).netloc


def _is_place(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return bool(host) and port.isascii() and port.isdigit() and int(port) <= 65535


def shards(ranges: str) -> list[int]:
    """Parse ``data.sources.present``; return [] if it is empty or invalid."""
    try:
        return expand(ranges)
    except ValueError:
        return []


def is_share(ranges: str) -> bool:
    """Whether the text has the `SHARE_FORM`."""
    return max(shards(ranges), default=PERCENTILES) < PERCENTILES


POSITIVE = Range(lambda v: v > 0, "greater than 0")
SECONDS = Range(lambda v: 0 < v <= LONGEST_S, f"greater than 0 and at most {LONGEST_S}")
WHOLE_SECONDS = Range(lambda v: 1 <= v <= LONGEST_S, f"from 1 to {LONGEST_S}")
AT_LEAST_0 = at_least(0)
AT_LEAST_1 = at_least(1)
SHARE = Range(lambda v: 0 <= v <= 1, "from 0 to 1")
POSITIVE_SHARE = Range(lambda v: 0 < v <= 1, "greater than 0 and at most 1")
OUTER_LR = Range(lambda v: 0 < v <= 100, "greater than 0 and at most 100")
BELOW_1 = Range(lambda v: 0 <= v < 1, "at least 0 and less than 1")
NOT_EMPTY = Range(lambda v: bool(v.strip()), "a non-empty string")
ONE_WORD = Range(lambda v: not re.search(r"\s", v) and not CONTROL.search(v), "one word")
ONE_LINE = Range(lambda v: not CONTROL.search(v), "one line without control characters")
FOLDER_NAME = Range(
    lambda v: (
        "/" not in v
        and v not in (".", "..")
        and (not v or bool(v.strip()))
        and not CONTROL.search(v)
        # File systems take names of 255 bytes, to which temporary ones add.
        and len(v.encode("utf-8", "replace")) <= 200
    ),
    "a plain name, not a path, of at most 200 bytes, not blank and without control characters",
)

HTTP = Range(
    lambda v: not v or (_is_address(v) and not _names_a_user(v)),
    "an address such as http://host:port, with a port from 1 to 65535 and without user or password",
)
URLS = Range(
    lambda v: all(url and _is_address(url) and not _names_a_user(url) for url in v),
    "addresses such as http://host:port, with a port from 1 to 65535 and without user or password (the place of a secret is "
    "the file that transport.token_file names)",
)

EDITION = Range(lambda v: v in (1, 2), "1 or 2")
FUNCTION_NAMES = Range(
    lambda v: all(re.fullmatch(r"[\w.]+(?<!\.py):[\w.]+", name) for name in v),
    'names such as "my_module:my_function"',
)
TOKEN_COUNT = Range(lambda v: 1 <= v <= 10**15, "from 1 to 1e15")
PIPELINE_SCHEDULE = Range(is_schedule, f"one of {', '.join(PIPELINE_SCHEDULES)}", PIPELINE_SCHEDULES)
SOURCE_WEIGHT = Range(lambda v: v == "tokens" or is_weight(v), "from 0 to 1e15, or a share of at most 100%")
STAGE_WEIGHTS = Range(lambda v: all(map(is_weight, v.values())), "from 0 to 1e15, or shares of at most 100%")
STAGE_BATCH_SCALE = Range(AMENDABLE[BATCH_SCALE], f"from 1 to {LARGEST_BATCH_SCALE}")
INNER_LR_SCALE = Range(AMENDABLE[LR_SCALE], f"greater than 0 and at most {LARGEST_LR_SCALE}")
GATEWAYS = Range(lambda v: isinstance(v, str) or v >= 1, "at least 1")
ONE_INTERFACE = Range(
    lambda v: v[:1] not in ("^", "=", "!") and "," not in v,
    "one interface or one address (NCCL's lists of interfaces mean nothing to gloo)",
)
HOST_AND_PORT = Range(_is_place, "HOST:PORT, for instance 127.0.0.1:29520")
FREEZE_TIMEOUT = Range(lambda v: v == 0 or 2 <= v <= LONGEST_S, f"0, or from 2 to {LONGEST_S}")
DISTINCT_FOLDERS = Range(lambda v: all(v) and len(set(v)) == len(v), "folders, each named once")
POINT_IN_TIME = Range(
    lambda v: not v or epoch_seconds(v) is not None,
    'a date and time such as "2026-03-01T18:00:00", or epoch seconds',
)
SLURM_TIME = Range(
    lambda v: not v or (bool(units.slurm_seconds(v)) and not CONTROL.search(v)),
    "a walltime of more than 0, D-HH:MM:SS or HH:MM:SS",
)
SHELL_LINES = Range(lambda v: not any(CONTROL.search(line) for line in v), "shell lines, one in each string")
GUARD_THRESHOLD = Range(lambda v: 1 < v <= 1e9, "greater than 1 and at most 1e9")
CODEC_BLOCK = Range(
    lambda v: 2 <= v <= registry.LARGEST_BLOCK and v % 2 == 0,
    f"an even number from 2 to {registry.LARGEST_BLOCK}",
)
SBATCH_OPTIONS = Range(
    lambda v: all(re.fullmatch(r"-\S.*", option) and not CONTROL.search(option) for option in v),
    "options of sbatch, such as --reservation=NAME, one in each string",
)
PATTERN = Range(_is_pattern, "a regular expression")
SHARD_RANGES = Range(lambda v: not v or bool(shards(v)), 'ranges of shards such as "0-31,40", or "" for all')
SHARD_POSITIONS = Range(
    lambda v: all(_is_shard_range(key) and 0 <= position <= 1e15 for key, position in v.items()),
    'positions by keys such as "SOURCE/0-63"',
)
HUB_REPOSITORY = Range(
    lambda v: bool(re.fullmatch(r"(\w[\w.-]*/[\w.-]+(@\S+)?)?", v)), "OWNER/NAME or OWNER/NAME@REVISION"
)
CORPUS_SHARE = Range(lambda v: not v or is_share(v), SHARE_FORM)


@dataclass(frozen=True, slots=True)
class Agreed:
    """All islands must have the same value, which is compared when an island joins."""

    why: str


@dataclass(frozen=True, slots=True)
class Lockstep:
    """Islands must have the same value if they train in lock step, with ``semi_sync.method = "sync"``."""

    why: str


@dataclass(frozen=True, slots=True)
class RunWide:
    """An [[islands]] table cannot set the key, although islands do not compare it."""

    why: str


@dataclass(frozen=True, slots=True)
class PerIsland:
    """Islands may differ in this section, although they must agree on the one around it."""


@dataclass(frozen=True, slots=True)
class Kept:
    """A run keeps the default that it began with, because the key decides its mathematics or its data, or deletes files.

    A section within it that is ``PerIsland`` follows the release.
    """


@dataclass(frozen=True, slots=True)
class OfRule:
    """Only the merge rule of this name reads the key, from the ``MergeContext`` field of the same name."""

    name: str


KEPT = Kept()
PER_ISLAND = PerIsland()
