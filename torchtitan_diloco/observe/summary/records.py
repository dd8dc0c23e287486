"""Typed events, with only the fields that summaries use. They decode several times faster than dictionaries."""

import json
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Any, get_args

import msgspec

from torchtitan_diloco.observe.summary.model import Stage
from torchtitan_diloco.observe.token_counts import TokenCounts
from torchtitan_diloco.store.migrations import records as migrations


class Record(msgspec.Struct, tag_field="event", tag=str.lower, kw_only=True, gc=False):
    t: float
    step: int = 0


class Start(Record):
    incarnation: str = ""
    method: str = ""
    site: str | None = None
    num_islands: int = 0
    async_checkpoint: bool = False
    transport: str = ""
    sync_every: int = 0
    fragments: int = 1
    optimizer: dict[str, str] = {}
    package_version: str = ""
    deadline: float | None = None
    jobs_left: int | None = None
    weighting: str = ""
    overlap: int = 0
    run_steps: int | None = None
    last_step: int | None = None
    nodes: Annotated[int, msgspec.Meta(ge=0)] | None = None
    job_start: float | None = None


class Job(Record):
    """The end of a Slurm job, from its batch script."""

    nodes: Annotated[int, msgspec.Meta(ge=0)] | None = None
    job_start: float | None = None


class Join(Record):
    pass


class Branch(Record):
    warnings: list[str] = []


class Rewind(Record):
    generation: int = 0
    to: int = 0


class Inner(Record):
    loss: float | None = None
    tokens: int = 0
    seconds: float = 0.0
    mfu: float | None = None
    deadline: float | None = None
    steps: int = 0


class SourceScore(msgspec.Struct, gc=False):
    """The held-out loss on one source; None if it was not finite."""

    loss: float | None = None
    tokens: int = 0


class Validation(Record):
    loss: float | None = None
    tokens: int = 0
    checksum: int = 0
    sources: dict[str, SourceScore] = {}
    weights: dict[str, Annotated[float, msgspec.Meta(ge=0)]] = {}


class Mixture(Record):
    weights: dict[str, Annotated[float, msgspec.Meta(ge=0)]] = {}


_ByGateway = Annotated[tuple[Annotated[float, msgspec.Meta(ge=0)], ...], msgspec.Meta(min_length=1)]


class Round(Record):
    round: int
    method: str = ""
    committed: bool = False
    empty: bool = False
    participants: tuple[int, ...] = ()
    weights: tuple[float, ...] = ()
    bytes_sent: int = 0
    bytes_received: int = 0
    stall_s: float | None = None
    fragment: int = 0
    digest: str | None = None
    local_delta_norm: float | None = None
    rejected: tuple[int, ...] = ()
    tokens: int = 0
    local_steps: int = 0
    exchange_s: float | None = None
    late_s: tuple[tuple[int, float], ...] = ()
    stride: float | None = None
    phase_s: dict[str, _ByGateway] = {}


class Outlier(Record):
    fragment: int = 0
    norm: float | None = None


class Skip(Record):
    count: int = 0


class Amend(Record):
    changes: dict[str, tuple[Any, Any]] = {}


class Account(Record):
    counts: TokenCounts


class Budget(Record):
    tokens: Annotated[int, msgspec.Meta(ge=1)]
    merged: int = 0
    configured: int | None = None


class Stages(Record):
    stages: list[Stage] = []


class Alert(Record):
    kind: str
    message: str = ""
    source: str = ""
    absent_publisher: int | None = None

    def __post_init__(self) -> None:
        if self.absent_publisher is None:
            self.absent_publisher = migrations.absent_publisher([self.message])


class Guard(Record):
    state: str = "healthy"


class Unmerged(Record):
    seconds: float = 0.0
    action: str = ""


class Consensus(Record):
    js: float | None = None
    l2: float | None = None
    cosine: float | None = None


class Waiting(Record):
    since: float
    target: str | list[int] = msgspec.field(default="", name="for")
    why: str = ""
    brief: str = ""
    is_download: bool | None = None

    def __post_init__(self) -> None:
        if self.is_download is None:
            self.is_download = migrations.is_download(self.why)


class Heal(Record):
    seconds: float = 0.0
    bytes: int = 0


class Checkpoint(Record):
    seconds: float = 0.0


class Milestone(Record):
    pass


class Drain(Record):
    reason: str = ""
    is_planned: bool | None = None


class Leave(Record):
    reason: str = ""


class Error(Record):
    kind: str = ""
    message: str = ""


class End(Record):
    tokens: int = 0


Known = (
    Start | Join | Rewind | Inner | Validation | Round | Outlier | Amend | Account | Budget | Alert | Consensus
    | Waiting | Heal | Checkpoint | Milestone | Branch | Drain | Leave | Error | End | Skip | Guard | Mixture | Unmerged
    | Job | Stages
)  # fmt: skip
_TYPES = {kind.__struct_config__.tag: kind for kind in get_args(Known)}
KINDS = frozenset(_TYPES)
_DECODER = msgspec.json.Decoder(Known)


def decode(lines: bytes) -> tuple[list[Known], int]:
    """Return the events of known kinds, and the number of damaged lines."""
    try:
        return _DECODER.decode_lines(lines), 0
    except (ValueError, RecursionError):
        records, damaged = [], 0
        for line in filter(bytes.strip, lines.splitlines()):
            try:
                records += _decode_line(line)
            except (ValueError, TypeError, KeyError, RecursionError):
                damaged += 1
        return records, damaged


def convert(events: Iterable[dict[str, Any]]) -> list[Known]:
    """Return the records of events that are already parsed, without the damaged ones and those of unknown kinds."""
    records = []
    for event in events:
        with suppress(KeyError, ValueError):
            records.append(msgspec.convert(event, _TYPES[event["event"]]))
    return records


def _decode_line(line: bytes) -> list[Known]:
    try:
        return [_DECODER.decode(line)]
    except ValueError:
        # Python also writes NaN, and lone surrogates for file names that are not UTF-8.
        event = json.loads(line, parse_constant=lambda _: None)
        strict = json.dumps(event, ensure_ascii=False).encode(errors="replace")
        return [_DECODER.decode(strict)] if event["event"] in KINDS else []
