"""Read an island's events and its state, during or after a run. Does not import torch."""

import json
import math
from bisect import insort
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from torchtitan_diloco.observe.summary import records
from torchtitan_diloco.observe.summary.builder import SURVIVABLE, SummaryBuilder
from torchtitan_diloco.store.events import describe_wait
from torchtitan_diloco.store.folder import IslandPaths, RunPaths

Event = dict[str, Any]

_BLOCK = 1 << 20  # bytes of a log in memory at once
_BATCH = 1000  # events that go to the summary at once, which is faster than one by one
SILENT_S = 10.0
"""An island is silent after this many seconds plus three times its usual interval between `inner` events."""
RESUMES = ("join", "rewind")
"""The kinds of event that discard the steps after their own."""
NUMBERS = ("t", "step", "steps", "tokens", "seconds", "round", "exchange_s", "stall_s")
NEEDED: Mapping[str, tuple[str, ...]] = {
    "inner": ("t", "step"),
    "round": ("round", "exchange_s"),
    "checkpoint": ("step", "seconds"),
    "join": ("step",),
    "validation": ("step",),
    "rewind": ("step",),
    "amend": ("changes",),
    "budget": ("tokens", "merged"),
}
"""Required fields by event kind. Fields in `NUMBERS` must be numeric if present."""

UNMERGED: Final = "unmerged"
"""The phase of an island that left because its work was no longer merged, although that of this launch once was."""
NEVER_MERGED: Final = "never merged"
"""The phase of an island that left because none of this launch's work was merged."""
HUB = "hub"
SHORT_JOB = "short job"


class EventTail:
    """Follows one append-only JSON-lines file; every call of `read` yields what was added since the last one.

    A file that does not exist yet is empty. An incomplete last line is left for the next call; a line that is no
    event (torn by a kill -9 in the middle of a write, or damaged) is counted in `torn` and skipped.
    """

    def __init__(self, path: str | Path, last: int | None = None) -> None:
        """Start ``last`` bytes before the end of the file, or at its beginning if None."""
        self.path = Path(path)
        self.torn = 0
        self._offset = 0
        if last is not None and self.path.exists():
            self._offset = max(0, self.path.stat().st_size - last)

    def seek(self, offset: int) -> None:
        """Continue at this byte of the file."""
        self._offset = offset

    def read(self) -> Iterator[Event]:
        while block := self._next_block():
            for line in block.splitlines():
                event = _json_object(line)
                if event is None or not _is_event(event):
                    self.torn += bool(line.strip())
                else:
                    yield event

    def read_kinds(self, kinds: Collection[str]) -> Iterator[Event]:
        """Like ``read``, for the events of some kinds. Other lines are neither decoded nor counted in `torn`."""
        words = [json.dumps(kind).encode() for kind in kinds]
        while block := self._next_block():
            for line in _lines_with(words, block):
                event = _json_object(line)
                if event is not None and _is_event(event) and event["event"] in kinds:
                    yield event

    def _next_block(self) -> bytes:
        try:
            with self.path.open("rb") as file:
                file.seek(self._offset)
                block = file.read(_BLOCK) + file.readline()
        except FileNotFoundError:
            return b""
        complete = block[: complete_length(block)]
        self._offset += len(complete)
        return complete


def _lines_with(words: Iterable[bytes], block: bytes) -> list[bytes]:
    """Return the lines that contain any of ``words``, in their order."""
    found = {}
    for word in words:
        end = 0
        while (at := block.find(word, end)) >= 0:
            begin = block.rfind(b"\n", 0, at) + 1
            end = block.find(b"\n", at) + 1 or len(block)
            found[begin] = block[begin:end]
    return [found[begin] for begin in sorted(found)]


def _is_event(event: Event) -> bool:
    kind = event.get("event")
    if not isinstance(kind, str) or not _has_numbers(event):
        return False
    changes = event.get("changes", {})
    return isinstance(changes, dict) and all(event.get(name) is not None for name in NEEDED.get(kind, ()))


def _has_numbers(value: Mapping[str, Any]) -> bool:
    for number in map(value.get, NUMBERS):
        if number is not None and not (isinstance(number, int | float) and math.isfinite(number)):
            return False
    return True


def _json_object(line: bytes) -> Event | None:
    try:
        value = msgspec.json.decode(line)
    except ValueError:
        try:
            value = json.loads(line)  # which is slower, but accepts the NaN that Python writes
        except ValueError:
            return None
    return value if isinstance(value, dict) else None


def latest_event(path: Path, matches: Callable[[Event], bool]) -> Event | None:
    """Return the last event of a log that ``matches``. The time grows with its distance from the end, not with the log."""
    size = path.stat().st_size if path.exists() else 0
    nbytes = _BLOCK
    while True:
        found = deque(filter(matches, EventTail(path, nbytes).read()), maxlen=1)
        if found or nbytes >= size:
            return found[0] if found else None
        nbytes *= 8


def run_events(run: Path) -> Iterator[Event]:
    """Yield the events in a run folder, one island after another."""
    for folder in RunPaths(run).island_folders().values():
        yield from EventTail(IslandPaths(folder).events).read()


def complete_length(lines: bytes) -> int:
    """Return the length without a partly written last line. A whole JSON object needs no final newline."""
    end = lines.rfind(b"\n") + 1
    return end if end == len(lines) or _json_object(lines[end:]) is None else len(lines)


def curve(events: Iterable[Event], kind: str = "inner") -> dict[int, Event]:
    """Map each step to its latest event of a kind. A `join` or `rewind` discards earlier events beyond its step."""
    steps: dict[int, Event] = {}
    order: list[int] = []  # the keys of ``steps``, so that a resume costs only the steps that it discards
    for event in events:
        if event["event"] in RESUMES:
            while order and order[-1] > event["step"]:
                del steps[order.pop()]
        elif event["event"] == kind:
            if event["step"] not in steps:
                insort(order, event["step"])
            steps[event["step"]] = event
    return {step: steps[step] for step in order}


@dataclass(frozen=True, slots=True, kw_only=True)
class IslandState:
    """One reading of `state.json`."""

    state: str
    """running | done | resume | fatal"""
    reason: str = ""
    step: int = 0
    incarnation: str = ""
    t: float = 0.0
    """Epoch seconds of the writing."""
    phase: str = ""
    """Where the island stopped; "guard" after too many rejected deltas."""
    cause: str = ""
    """`HUB` if the hub was down or refused the island, or `SHORT_JOB`. Queued job scripts act on phases, not on this."""

    @property
    def has_found_run_finished(self) -> bool:
        """Whether the job ended without training, because the run was over. No other "done" is stored with a reason."""
        return self.state == "done" and bool(self.reason)


def read_state(island_folder: str | Path) -> IslandState | None:
    """The island's `state.json`, or None where there is none or it is not readable as one."""
    try:
        raw = _json_object(IslandPaths(island_folder).state.read_bytes())
    except FileNotFoundError:
        return None
    if raw is None or not isinstance(raw.get("state"), str) or not _has_numbers(raw):
        return None
    return IslandState(
        state=raw["state"],
        reason=str(raw.get("reason") or ""),
        step=int(raw.get("step") or 0),
        incarnation=str(raw.get("incarnation") or ""),
        t=float(raw.get("t") or 0.0),
        phase=str(raw.get("phase") or ""),
        cause=str(raw.get("cause") or ""),
    )


@dataclass(slots=True)
class IslandFigures:
    """Running totals over the events of one island, all its incarnations together.

    Steps, tokens and losses are the island's own; a step that was trained twice (lost in a crash, then repeated)
    counts once, with its latest loss. The tokens, the throughput and the failed slots come from the `SummaryBuilder`, as
    those of `status` do. This class adds what a launcher needs to supervise the island.
    """

    step: int = 0
    """Highest step reached since the last rollback, if any."""
    current_step: int = 0
    """Current step: below `step` while repeating lost steps, above it after a heal."""
    tokens: int = 0
    first_loss: float | None = None
    last_loss: float | None = None
    tokens_per_second: float | None = None
    """Throughput in the latest `inner` event, exchange stalls included."""
    slot: int | None = None
    """Number of the latest slot that committed or failed."""
    committed: int = 0
    failed: int = 0
    stall_s: float = 0.0
    inner_wall_s: float = 0.0
    """Wall time between the first and the last `inner` event of each incarnation, added up."""
    last_inner: float = 0.0
    """Epoch seconds of its latest `inner` event."""
    waiting: str = ""
    """For whom and why the island waits now; empty while it works."""
    error: str = ""
    """The error that ended the latest incarnation."""
    disk_full: bool = False
    """Whether that was a full disk."""
    troubles: list[str] = field(default_factory=list)
    """Non-fatal errors, such as a failed save. The caller clears the list after reporting them."""
    ended: bool = False
    """Whether the latest incarnation has written `end`: trained to the last step and saved."""
    digests: dict[int, str] = field(default_factory=dict)
    """Committed slot -> anchor digest, the latest `KEPT_DIGESTS` of them; none of a history that was given up."""
    amended: set[str] = field(default_factory=set)
    """Settings amended during the run."""
    taken_from: int | None = None
    """Source island of the last heal, until the next committed slot."""
    validation: tuple[float | None, int] | None = field(default=None, kw_only=True)
    """Loss (None if not finite) and step of the latest validation, unless the island went back before that step."""
    budget: tuple[int, int] | None = field(default=None, kw_only=True)
    """The run's token budget and its merged tokens, if it has a budget."""
    _gap_s: float = 0.0
    """Seconds between the latest two `inner` events of this incarnation; 0 before there are two."""
    _builder: SummaryBuilder = field(
        default_factory=lambda: SummaryBuilder(0), init=False, repr=False, compare=False
    )
    _applied: dict[int, int] = field(default_factory=dict)
    """Committed slot -> the step at which it was applied."""
    _inner_since: dict[str, tuple[float, float]] = field(default_factory=dict)
    _slots: list[int] = field(default_factory=list)
    """The keys of `_applied`, in order."""

    KEPT_DIGESTS = 4096

    @property
    def stall_share(self) -> float | None:
        """Seconds stalled over wall seconds, 0 to 1; None before there are two `inner` events."""
        return self.stall_s / self.inner_wall_s if self.inner_wall_s > 0 else None

    def silent_s(self, now: float) -> float:
        """Seconds without an `inner` event, where that is far longer than usual and the island is not waiting; else 0."""
        silent = now - self.last_inner
        usual = not self._gap_s or self.ended or bool(self.waiting) or silent < SILENT_S + 3 * self._gap_s
        return 0.0 if usual else silent

    @property
    def last_committed(self) -> int | None:
        return max(self.digests, default=None)

    def add(self, events: Iterable[Event]) -> bool:
        """Accumulate events; return True if they reach a new step or committed slot."""
        progress = False
        batch: list[Event] = []
        for event in events:
            kind = event["event"]
            batch.append(event)
            if len(batch) == _BATCH or kind == "end":  # the count in an `end` event replaces the summary's
                self._summarize(batch)
            if kind == "rewind":
                self._rewind(int(event["step"]))
            before = (self.step, self._slots[-1:])
            if kind == "waiting":
                self.waiting = describe_wait(event)
            elif kind == "inner":
                self._inner(event)
            elif kind == "validation":
                loss = event.get("loss")
                self.validation = loss if isinstance(loss, int | float) else None, int(event["step"])
            elif kind == "budget":
                self.budget = int(event["tokens"]), int(event["merged"])
            elif kind == "drain":
                self._trained_to(int(event.get("step") or 0))
            elif kind == "round":
                self._round(event)
            elif kind in ("join", "heal"):
                self.current_step = int(event.get("step") or 0)
                # If the whole run resumed from this step, later digests will change.
                self.digests = {
                    s: d for s, d in self.digests.items() if self._applied[s] <= self.current_step
                }
                if self.validation and self.validation[1] > self.current_step:
                    self.validation = None
                self.taken_from = event.get("source", self.taken_from)
            elif kind == "error" and event.get("kind") in SURVIVABLE:
                self.troubles.append(str(event.get("message") or event["kind"]))
            elif kind == "branch":
                self.troubles += map(str, event.get("warnings", ()))
            elif kind == "alert" and event.get("message") and not event.get("source"):
                self.troubles.append(str(event["message"]))
            elif kind == "error":
                self.error = str(event.get("message") or event.get("kind") or "")
                self.disk_full = event.get("kind") == "disk"
            elif kind == "amend":
                self.amended |= event["changes"].keys()
            elif kind == "start":
                self.ended = False
                self.error = ""
                self.disk_full = False
                self._gap_s = 0.0
            elif kind == "end":
                self.ended = True
                self.current_step = int(event.get("step") or self.current_step)
                self.step = max(self.step, self.current_step)
                self.tokens = int(event.get("tokens") or self.tokens)
            if kind in ("start", "join", "heal", "inner", "round", "leave", "end"):
                self.waiting = ""
            progress |= self.step > before[0] or self._slots[-1:] > before[1]
        self._summarize(batch)
        return progress

    def _summarize(self, events: list[Event]) -> None:
        """Update the figures that come from the summary, and empty ``events``."""
        summary = self._builder.summary
        tokens = summary.totals.tokens
        failed = summary.failed_slots
        self._builder.add(records.convert(events))
        events.clear()
        self.tokens += summary.totals.tokens - tokens
        self.failed += summary.failed_slots - failed
        if summary.step_s > 0:
            self.tokens_per_second = summary.step_tokens / summary.step_s

    def _inner(self, event: Event) -> None:
        self._trained_to(int(event["step"]))
        loss = event.get("loss")
        if isinstance(loss, int | float):
            self.first_loss = float(loss) if self.first_loss is None else self.first_loss
            self.last_loss = float(loss)
        incarnation = str(event.get("incarnation"))
        now = float(event["t"])
        first, last = self._inner_since.get(incarnation, (now, now))
        self._inner_since[incarnation] = (first, now)
        self.last_inner = now
        self._gap_s = max(0.0, now - last)
        self.inner_wall_s += self._gap_s

    def _trained_to(self, step: int) -> None:
        self.current_step = step
        self.step = max(self.step, step)

    def _round(self, event: Event) -> None:
        self.slot = int(event["round"])
        if str(event.get("incarnation")) in self._inner_since:  # else before the time that is counted
            self.stall_s += float(event.get("stall_s") or 0.0)
        if not event.get("committed"):
            return
        if self.slot not in self._applied:
            self.committed += 1
            insort(self._slots, self.slot)
        self.digests[self.slot] = str(event.get("digest") or "")
        self._applied[self.slot] = int(event.get("step") or 0)
        self.taken_from = None
        while len(self._applied) > self.KEPT_DIGESTS:
            oldest = self._slots.pop(0)
            del self._applied[oldest]
            self.digests.pop(oldest, None)

    def _rewind(self, step: int) -> None:
        """Discard all progress after ``step``."""
        self.step = self.current_step = step
        for slot in [slot for slot, at in self._applied.items() if at > step]:
            del self._applied[slot]
            self.digests.pop(slot, None)
            self.committed -= 1
        self._slots = sorted(self._applied)


@dataclass(frozen=True, slots=True)
class Agreement:
    """The last slot whose anchor several islands hold or have held, and whether it is the same."""

    slot: int | None
    """None where there is no such slot (or none has a digest, as in gossip)."""
    digests: Mapping[int, str]
    """Island -> digest, of the islands that have this slot."""

    @property
    def equal(self) -> bool:
        return len(set(self.digests.values())) <= 1


def anchors(figures: Mapping[int, IslandFigures]) -> dict[int, dict[int, str]]:
    """Map island -> slot -> digest, for committed slots and for a final state obtained by healing.

    The latter uses the source island's digest, which the heal verified.
    """
    return {
        island: own.digests | _last(_origin(island, figures)) if own.ended else own.digests
        for island, own in figures.items()
    }


def _origin(island: int, figures: Mapping[int, IslandFigures]) -> IslandFigures:
    """The island whose committed slot an ended island's anchor comes from, over however many heals."""
    passed = {island}
    while figures[island].ended:
        source = figures[island].taken_from
        if source is None or source in passed or source not in figures:
            break
        passed.add(source)
        island = source
    return figures[island]


def _last(figures: IslandFigures) -> dict[int, str]:
    last = figures.last_committed
    return {} if last is None else {last: figures.digests[last]}


def anchor_agreement(figures: Mapping[int, IslandFigures]) -> Agreement:
    """Compare anchors at the last slot which every island that has any has.

    Where one island died early and the kept digests no longer overlap, the last slot common to at least two counts.
    """
    held = {i: {slot: d for slot, d in own.items() if d} for i, own in anchors(figures).items()}
    held = {i: digests for i, digests in held.items() if digests}
    if len(held) < 2:
        return Agreement(None, {})
    count: dict[int, int] = {}
    for digests in held.values():
        for slot in digests:
            count[slot] = count.get(slot, 0) + 1
    common = [s for s, n in count.items() if n == len(held)] or [s for s, n in count.items() if n > 1]
    if not common:
        return Agreement(None, {})
    slot = max(common)
    return Agreement(slot, {i: digests[slot] for i, digests in held.items() if slot in digests})


def read_island(island_folder: str | Path) -> IslandFigures:
    """Summarize all events of an island."""
    figures = IslandFigures()
    figures.add(EventTail(IslandPaths(island_folder).events).read())
    return figures


def current_step(island_folder: str | Path) -> int:
    """Return `IslandFigures.current_step`, which the latest events decide, from the end of the log if they are there."""
    figures = IslandFigures()
    figures.add(EventTail(IslandPaths(island_folder).events, _BLOCK).read())
    return figures.current_step or read_island(island_folder).current_step
