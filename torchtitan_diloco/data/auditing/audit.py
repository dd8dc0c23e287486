"""Audit the islands' ledgers: classify every sample as consumed, lost, repeated, deferred or unread.

A sample is *consumed* when its inner step belongs to a committed slot (with method "none", when the step completes). This
must happen at most once per epoch. The shard's next owner rereads uncommitted samples; they are *lost* if the run ended first
or a window's weights were not finite. Samples in shards that no island of the last slot holds are *deferred*. The rest of an
epoch is *unread*. A history that a rollback has discarded is left out, and the samples that a rollback skips are lost.
Samples of a later epoch are *early repeats* while an earlier epoch has unread ones.
"""

import itertools
import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.config.stages import stage_names
from torchtitan_diloco.data.auditing.history import (
    Entry,
    History,
    RecordedSamples,
    block_of,
    rollbacks_in,
    source_of,
    surviving,
)
from torchtitan_diloco.data.auditing.ledger import LedgerReader, ranges, read_reading
from torchtitan_diloco.data.reading.streams import Part, shard_size
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.summary.model import ACTIVE, Run
from torchtitan_diloco.observe.views.states import state_of
from torchtitan_diloco.outer.history.stages import threshold_of
from torchtitan_diloco.outer.history.weights import describe_weights
from torchtitan_diloco.outer.samples.assignment import held_streams, stream
from torchtitan_diloco.outer.samples.leases import is_lease
from torchtitan_diloco.outer.samples.places import Layout
from torchtitan_diloco.store.folder import ANY_ISLAND, IslandPaths, RunPaths, island_name

BEFORE_THE_LEDGERS = -1
"""Placeholder island id for samples consumed in slots that no ledger records."""

_SHOWN_RANGES = 20
"""Maximum number of lost ranges printed per epoch."""


@dataclass(frozen=True, slots=True)
class Lost:
    """Lost positions [begin, end) of a stream within one epoch, with the cause."""

    stream: str
    begin: int
    end: int
    cause: str


@dataclass(slots=True)
class EpochReport:
    """Counts of one source in one epoch; they add up to ``samples``."""

    source: str
    path: str
    epoch: int
    samples: int
    consumed: int = 0
    repeated: int = 0
    lost: int = 0
    in_flight: int = 0
    deferred: int = 0
    unread: int = 0
    ranges: list[Lost] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class EarlyRepeats:
    """A source has had ``consumed`` samples of the epochs after ``epoch``, in which ``unread`` samples are left."""

    source: str
    epoch: int
    consumed: int
    unread: int


@dataclass(frozen=True, slots=True)
class Mixture:
    """The samples that the recorded slots from ``slot`` on have consumed under one set of weights, by source name.

    ``at_tokens`` is the threshold of the stage that has set them, or 0 for those of the file or of ``amend``.
    """

    slot: int
    at_tokens: int
    consumed: dict[str, int]


@dataclass(slots=True)
class Report:
    """Result of an audit.

    ``slot`` is the last committed slot, or -1. If ``slots`` is False, the method has no slots and ``slot`` is the inner step
    of the last checkpoint. ``empty`` means that no island has joined yet. ``problems`` lists policy violations and ledger
    inconsistencies. ``missing_islands`` are known to take part but have no ledger here. ``partial`` means that they may
    have consumed samples that these ledgers do not record, so the counts are not the run's. ``divided`` names the sources of
    which each site stores a share. ``mixtures`` is empty unless the run has changed its weights, or is a branch.
    """

    slot: int = -1
    slots: bool = True
    lineage: str = ""
    empty: bool = False
    epochs: list[EpochReport] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    missing_islands: list[int] = field(default_factory=list)
    partial: bool = False
    divided: list[str] = field(default_factory=list)
    mixtures: list[Mixture] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return not self.problems

    @property
    def early_repeats(self) -> list[EarlyRepeats]:
        """They waste text, but are no inconsistency. A partial audit cannot tell which samples are unread."""
        found = []
        later: Counter[str] = Counter()
        for row in () if self.partial else reversed(self.epochs):
            unread = row.unread + row.deferred * (row.source in self.divided)
            if unread and later[row.source]:
                found.append(EarlyRepeats(row.source, row.epoch, later[row.source], unread))
            later[row.source] += row.consumed + row.repeated
        return found[::-1]

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"ok": self.ok, "early_repeats": list(map(asdict, self.early_repeats))}


@dataclass(frozen=True, slots=True)
class Span:
    """Positions [begin, end) of one stream and their use: "consumed", "skipped" or "read"."""

    begin: int
    end: int
    use: str
    island: int
    cause: str = ""


@dataclass(frozen=True, slots=True)
class IslandLedger:
    """One island's ledger entries.

    ``reading`` is its ``reading.json``. ``running`` means that it may still commit the samples it has read.
    """

    island: int
    entries: Sequence[Entry]
    reading: Entry | None = None
    running: bool = False

    @property
    def starts(self) -> list[Entry]:
        return [entry for entry in self.entries if entry["kind"] == "start"]

    @property
    def slots(self) -> bool:
        starts = self.starts
        return not starts or bool(starts[-1].get("slots", True))

    @property
    def has_own_history(self) -> bool:
        """With gossip, each island records only its own rounds."""
        return any(entry.get("own_history") for entry in self.entries)


def audit_run(runs: Sequence[Path], *, setting: str = "RUN", events: Run | None = None) -> Report:
    """Audit a run from its folders (several, when islands lie on several file systems).

    ``events`` is the result of ``read_folders`` for them, if the caller has it.

    Raises UserError naming ``setting`` when there is no ledger below one of them, or one cannot be read.
    """
    if not runs:
        raise UserError(f"{setting}: no folder given; give the run folder, job.dump_folder/job.name")
    ledgers = []
    notes = []
    reader = LedgerReader()
    runs = list({run.resolve(): run for run in runs}.values())  # one that is given twice counts once
    _require_one_run(runs, setting)
    for run in runs:
        if not (paths := RunPaths(run).island_files(IslandPaths.ledger)):
            problem = f"has no {IslandPaths(island_name('*')).ledger}" if run.is_dir() else "is not a folder"
            is_of_server = RunPaths(run).hub.exists() or RunPaths(run).lighthouse_marks.exists()
            if is_of_server and not RunPaths(run).island_folders():
                raise UserError(
                    f"{setting}: {run} is the folder of a hub or a Lighthouse, and the ledgers are only at the sites; "
                    f"copy each site's {ANY_ISLAND.ledger} into one folder, or run the audit at a site"
                )
            raise UserError(
                f"{setting}: {run} {problem}; give the folder of a run that read [[data.sources]] (no ledger is kept "
                'with training.dataset, or by several islands with semi_sync.method = "none")'
            )
        for island, path in paths.items():
            try:
                entries, broken = reader.read(path)
            except OSError as error:
                raise UserError(f"{setting}: cannot read {path}: {error.strerror}") from error
            if broken:
                notes.append(f"{path}: {broken} lines cannot be read and are left out")
            running = _will_continue(IslandPaths(path.parent).state)
            ledgers.append(
                IslandLedger(island, entries, read_reading(IslandPaths(path.parent).reading), running)
            )
    report = audit(ledgers)
    report.notes += notes
    _check_coverage(report, ledgers, events or read_folders(*runs))
    if report.empty and notes:
        report.problems.append("the readable ledger lines show no island that joined the run")
    return report


def _require_one_run(runs: Sequence[Path], setting: str) -> None:
    """Reject folders of different runs. A folder without run.json (trainers started by hand) matches any run."""
    known = {run: found for run in runs if (found := _run_id(run)) is not None}
    for run, found in known.items():
        first, expected = next(iter(known.items()))
        if found != expected:
            raise UserError(
                f"{setting}: {first} is of run {expected} and {run} of run {found}; give folders of one run"
            )


def _run_id(run: Path) -> str | None:
    try:
        found = json.loads(RunPaths(run).launch_record.read_text(encoding="utf-8"))["run_id"]
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return None
    return found if isinstance(found, str) else None


def _will_continue(state: Path) -> bool:
    try:
        return json.loads(state.read_text())["state"] in ("running", "resume")
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return False


def _check_coverage(report: Report, ledgers: Sequence[IslandLedger], run: Run) -> None:
    """A ledger has the slots of all islands, but only up to its island's last one."""
    present = {ledger.island for ledger in ledgers}
    members = {int(i) for ledger in ledgers for entry in ledger.entries for i in entry.get("members", ())}
    if report.slots and not report.empty:
        report.missing_islands = sorted((members | run.islands.keys()) - present)
    is_current = any(state_of(run.islands[i]) in (*ACTIVE, "done") for i in present & run.islands.keys())
    is_separate = any(ledger.has_own_history for ledger in ledgers)
    report.partial = bool(report.missing_islands) and (is_separate or not is_current)


def audit(ledgers: Sequence[IslandLedger]) -> Report:
    """Audit a run from its islands' ledgers. Each ledger covers all slots committed while that island was a member."""
    report = Report()
    sources = _sources(ledgers, report)
    ledgers, rollbacks = _after_rollbacks(ledgers, report)
    separate = any(ledger.has_own_history for ledger in ledgers)
    heads = []
    for group in [[ledger] for ledger in ledgers] if separate else [ledgers]:
        heals = not separate and all(ledger.slots for ledger in group)
        history = History([entry for ledger in group for entry in ledger.entries], heals=heals)
        if head := _head(group, history, report):
            heads.append((head, history.chain(head["lineage"]), group))
    if not heads:
        report.empty = True
        return report
    report.slots = any(ledger.slots for ledger in ledgers)
    spans: dict[str, list[Span]] = defaultdict(list)
    held: set[str] = set()
    for head, chain, group in sorted(heads, key=lambda found: found[0]["slot"]):
        found = _follow(head, chain, report, rollbacks)
        on_chain = {entry["lineage"] for entry in chain} | {head["lineage"]}
        _add_reads(found, group, on_chain, report.lineage)
        held |= _held(chain, group)
        report.mixtures = _mixtures(chain, sources)
        for name, more in found.items():
            spans[name] += more
    spans = _by_stream(spans, sources)
    # A job that has read its file again with the run's defaults has first described sources that it never read.
    current = {name for ledger in ledgers for start in ledger.starts[-1:] for name in start["sources"]}
    for name in sorted(sources.keys() & (current | set(map(source_of, spans)))):
        report.epochs += _source_report(name, sources[name], spans, held, report)
    present = {ledger.island for ledger in ledgers}
    for name, readers in sorted(_readers(spans).items()):
        if name in sources:
            continue
        if readers & present:
            report.problems.append(f"source {name} is in the ledgers but described in none")
        else:
            report.notes.append(
                f"source {name} is not counted, because only islands without a ledger here have read it"
            )
    return report


def _readers(spans: Mapping[str, list[Span]]) -> dict[str, set[int]]:
    """Return the islands that have read each source. A branch inherits the positions of sources that none has."""
    readers: dict[str, set[int]] = defaultdict(set)
    for name, own in spans.items():
        for span in own:
            if span.island != BEFORE_THE_LEDGERS:
                readers[source_of(name)].add(span.island)
    return readers


def _sources(ledgers: Sequence[IslandLedger], report: Report) -> dict[str, dict[str, Any]]:
    sources: dict[str, dict[str, Any]] = {}
    for ledger in ledgers:
        for entry in ledger.starts:
            for name, about in entry["sources"].items():
                known = sources.setdefault(name, dict(about))
                if (known["samples"], known["shards"]) != (about["samples"], about["shards"]):
                    report.problems.append(
                        f"source {name} has conflicting shard layouts: {known['samples']} samples in {known['shards']} "
                        f"shards and {about['samples']} in {about['shards']}"
                    )
                for part in map(Part._make, about.get("parts", ())):
                    if known.setdefault("stored", {}).setdefault(part.first, part) != part:
                        report.problems.append(
                            f"source {name}: island {ledger.island} stores another text in the part at shard {part.first}"
                        )
    return sources


def _after_rollbacks(
    ledgers: Sequence[IslandLedger], report: Report
) -> tuple[Sequence[IslandLedger], list[Entry]]:
    """Return the ledgers of the surviving history, and the rollbacks that are part of it."""
    rollbacks = rollbacks_in(entry for ledger in ledgers for entry in ledger.entries)
    if not rollbacks:
        return ledgers, []
    steps = ", then to ".join(str(rollback["step"]) for rollback in rollbacks)
    report.notes.append(f"the run was rolled back to step {steps}; the discarded history is not counted")
    latest = rollbacks[-1]["generation"]

    def has_followed(ledger: IslandLedger) -> bool:
        return any(rollback["generation"] == latest for rollback in rollbacks_in(ledger.entries))

    ledgers = [
        replace(
            ledger,
            entries=surviving(ledger.entries, rollbacks),
            reading=ledger.reading if has_followed(ledger) else None,
        )
        for ledger in ledgers
    ]
    return ledgers, rollbacks_in(entry for ledger in ledgers for entry in ledger.entries)


def _head(ledgers: Sequence[IslandLedger], history: History, report: Report) -> Entry | None:
    """Return the run's head: the newest island head that is not an ancestor of another."""
    last = {
        ledger.island: next((e for e in reversed(ledger.entries) if e["kind"] in ("head", "commit")), None)
        for ledger in ledgers
    }
    heads = {island: entry for island, entry in last.items() if entry is not None}
    if not heads:
        return None
    best = max(heads.values(), key=lambda e: (e["t"], e["tokens_total"], e["island"]))
    known = {best["lineage"], *(e["lineage"] for e in history.chain(best["lineage"]))}
    for island, entry in sorted(heads.items()):
        ahead = [
            e
            for e in history.chain(entry["lineage"])
            if e["lineage"] not in known and e["parent"] is not None
        ]
        if entry["lineage"] in known or not ahead:
            continue
        # An island that committed on top of this head is newer, regardless of timestamps.
        if any(e["parent"] == best["lineage"] for e in ahead):
            best = entry
            known = known | {e["lineage"] for e in ahead}
        else:
            report.notes.append(
                f"island {island} is on a diverged history (slot {entry['slot']}); its {len(ahead)} slots since the "
                "fork are not counted"
            )
    return best


def _follow(
    head: Entry, chain: Sequence[Entry], report: Report, rollbacks: Sequence[Entry] = ()
) -> dict[str, list[Span]]:
    """Follow the chain of committed slots and check that the consumed ranges are contiguous."""
    spans: dict[str, list[Span]] = defaultdict(list)
    reached: dict[str, int] = {}
    recorded = RecordedSamples()
    if chain and chain[0]["parent"]:
        report.problems.append(
            f"no ledger records the commit before slot {chain[0]['slot']}, so earlier slots cannot be audited; "
            "a ledger is missing or damaged, or islands of release 0.1.0 received that commit by healing"
        )
    waiting = list(rollbacks)
    for previous, entry in zip([None, *chain], chain, strict=False):
        while waiting and (previous["lineage"] if previous else "") == waiting[0]["lineage"]:
            _skip(waiting.pop(0), reached, spans)
        # Within a gap, the samples that a rollback has skipped cannot be told from the others.
        waiting = [r for r in waiting if r["slot"] > entry["slot"] or r["lineage"] == entry["lineage"]]
        if entry["kind"] == "gap":
            unrecorded = ranges(reached, entry["positions"])
            for name, (begin, end) in unrecorded.items():
                spans[name].append(Span(begin, end, "consumed", BEFORE_THE_LEDGERS))
                reached[name] = end
            expired = recorded.add_missing(entry, reached)
            for name, size in expired.items():
                spans[name].append(Span(0, size, "consumed", BEFORE_THE_LEDGERS))
            samples = sum(end - begin for begin, end in unrecorded.values()) + sum(expired.values())
            report.notes.append(_gap_note(previous, entry, samples))
            continue
        for use, part in (("skipped", entry["skipped"]), ("consumed", entry["consumed"])):
            for island, streams in part.items():
                cause = (
                    f"the weights of island {island} were not finite at slot {entry['slot']}, or the guard had "
                    "rejected them"
                )
                if "skip_cause" in entry:
                    cause = f"a delta of island {island} before slot {entry['slot']} {entry['skip_cause']}"
                for name, (begin, end) in streams.items():
                    if begin > reached.get(name, 0):
                        report.problems.append(
                            f"slot {entry['slot']}: stream {name} continues at {begin}, but ended at {reached.get(name, 0)}"
                        )
                    spans[name].append(Span(begin, end, use, int(island), cause if use == "skipped" else ""))
                    reached[name] = max(reached.get(name, 0), end)
        report.slot = entry["slot"]
    for rollback in waiting:
        _skip(rollback, reached, spans)
    report.slot = max(report.slot, head["slot"] - (head["kind"] == "head"))
    report.lineage = head["lineage"]
    return spans


def _mixtures(chain: Sequence[Entry], sources: Mapping[str, Mapping[str, Any]]) -> list[Mixture]:
    commits = [entry for entry in chain if entry["kind"] == "commit"]
    # The counts of the epochs include what a branch's run has read, so they do not show the branch's own mixture.
    begins_later = len(sources) > 1 and any(entry["slot"] for entry in commits[:1])
    if not (begins_later or any("mixture" in entry for entry in commits)):
        return []
    tables = [DataSource(path=about["path"], name=about.get("name", "")) for about in sources.values()]
    names = dict(zip(sources, stage_names(tables), strict=True))
    found = []
    for amendment, group in itertools.groupby(commits, lambda entry: entry.get("mixture", "")):
        entries = list(group)
        counts: Counter[str] = Counter()
        for streams in (streams for entry in entries for streams in entry["consumed"].values()):
            for name, (begin, end) in streams.items():
                counts[source_of(name)] += end - begin
        consumed = {name: counts[source] for source, name in names.items() if counts[source]}
        found.append(Mixture(entries[0]["slot"], threshold_of(amendment), consumed))
    return found


def _skip(rollback: Entry, reached: dict[str, int], spans: dict[str, list[Span]]) -> None:
    cause = f"skipped by the rollback to step {rollback['step']}"
    for name, (begin, end) in ranges(reached, rollback["positions"]).items():
        spans[name].append(Span(begin, end, "skipped", BEFORE_THE_LEDGERS, cause))
        reached[name] = end


def _gap_note(previous: Entry | None, gap: Entry, samples: int) -> str:
    if previous is None:
        return f"the ledgers begin after slot {gap['slot']}; earlier samples count as consumed"
    first = previous["slot"] + 1
    last = gap["slot"]
    slots = f"slot {last}" if first == last else f"slots {first} to {last}"
    return (
        f"the audited islands received {slots} only by healing; the {samples} samples up to the healed positions count as "
        "consumed, but no ledger records which island read them or whether any were skipped"
    )


def _add_reads(
    spans: dict[str, list[Span]], ledgers: Sequence[IslandLedger], on_chain: set[str], lineage: str
) -> None:
    """Add the samples that islands recorded as read but did not commit."""
    for ledger in ledgers:
        for entry in ledger.entries:
            if entry["kind"] == "dropped":
                _add(spans, entry["streams"], ledger.island, entry["cause"])
            elif entry["kind"] == "commit" and entry["lineage"] not in on_chain:
                cause = f"{'slot' if ledger.slots else 'step'} {entry['slot']} belongs to a history that was not continued"
                for island, streams in [*entry["consumed"].items(), *entry["skipped"].items()]:
                    _add(spans, streams, int(island), cause)
        if ledger.reading is not None and not ledger.slots and ledger.reading["lineage"] == lineage:
            for name, (begin, end) in ledger.reading["streams"].items():
                spans[name].append(Span(begin, end, "consumed", ledger.island))
        elif ledger.reading is not None:
            going = ledger.running and ledger.reading["lineage"] == lineage
            cause = "" if going else f"island {ledger.island} stopped or failed before its slot was committed"
            _add(spans, ledger.reading["streams"], ledger.island, cause)


def _add(spans: dict[str, list[Span]], streams: Mapping[str, Sequence[int]], island: int, cause: str) -> None:
    for name, (begin, end) in streams.items():
        spans[name].append(Span(begin, end, "read", island, cause))


def _held(chain: Sequence[Entry], ledgers: Sequence[IslandLedger]) -> set[str]:
    """Streams that an island of the last slot can read; before the first slot, that any island can."""
    if commits := [entry for entry in chain if entry["kind"] == "commit"]:
        all_holds = list(commits[-1]["members"].values())
    else:
        all_holds = [entry["holds"] for ledger in ledgers for entry in ledger.starts]
    return held_streams(all_holds)


def _by_stream(spans: Mapping[str, list[Span]], sources: Mapping[str, Any]) -> dict[str, list[Span]]:
    """Replace the spans of leases by those of the streams that they cover."""
    found: dict[str, list[Span]] = defaultdict(list)
    for name, listed in spans.items():
        if not is_lease(name) or not (about := sources.get(source_of(name))):
            found[name] += listed
            continue
        layout = Layout(about["samples"], about["shards"])
        for span in _joined(listed):
            for shard, begin, end in layout.positions(block_of(name, layout, span.begin, span.end)):
                found[stream(source_of(name), shard)].append(replace(span, begin=begin, end=end))
    return found


def _joined(spans: Iterable[Span]) -> list[Span]:
    """Join the consecutive spans of one use. A lease has one for every slot."""
    joined: list[Span] = []
    for span in spans:
        if joined and replace(span, begin=joined[-1].begin, end=span.begin) == joined[-1]:
            span = replace(span, begin=joined.pop().begin)
        joined.append(span)
    return joined


def _source_report(
    name: str, about: Mapping[str, Any], spans: Mapping[str, list[Span]], held: set[str], report: Report
) -> list[EpochReport]:
    samples = about["samples"]
    shards = about["shards"]
    stored = {
        shard: size for part in about.get("stored", {}).values() for shard, size in part.sizes().items()
    }
    sizes = [stored.get(shard, shard_size(samples, shards, shard)) for shard in range(shards)]
    if stored:
        samples = sum(sizes)
        held = held | {stream(name, shard) for shard in stored}  # a queued site reads its share later
        report.divided.append(name)
    if 0 < len(stored) < shards:
        report.notes.append(
            f"source {name}: the audited islands store {len(stored) / shards:.0%} of it; the size of the rest is an estimate"
        )
    last = [max((span.end for span in spans.get(stream(name, k), ())), default=0) for k in range(shards)]
    epochs = max([1, *(-(-end // size) for end, size in zip(last, sizes, strict=True) if size)])
    reports = [EpochReport(name, about["path"], epoch, samples) for epoch in range(epochs)]
    for shard, size in enumerate(sizes):
        key = stream(name, shard)
        if not size:  # more shards than samples
            if last[shard]:
                report.problems.append(f"stream {key}: was read up to {last[shard]}, but has no samples")
            continue
        borders = {epoch * size for epoch in range(epochs + 1)}
        for begin, end, covering in _pieces(spans.get(key, ()), borders):
            _count(reports[begin // size], key, begin, end, covering, key in held, report)
    return reports


def _pieces(spans: Iterable[Span], borders: set[int]) -> Iterable[tuple[int, int, list[Span]]]:
    """Split [0, last boundary) into intervals, each with the spans that cover it."""
    begins: dict[int, list[Span]] = defaultdict(list)
    points = set(borders)
    for span in spans:
        begins[span.begin].append(span)
        points |= {span.begin, span.end}
    covering: list[Span] = []
    ordered = sorted(points)
    for begin, end in itertools.pairwise(ordered):
        covering = [span for span in (*covering, *begins[begin]) if span.end > begin]
        yield begin, end, covering


def _count(
    row: EpochReport, key: str, begin: int, end: int, covering: list[Span], held: bool, report: Report
) -> None:
    number = end - begin
    uses = [span for span in covering if span.use == "consumed"]
    if len(uses) > 1:
        row.repeated += number
        who = ", ".join(str(span.island) for span in uses)
        report.problems.append(
            f"stream {key}: positions {begin} to {end} (epoch {row.epoch}) were consumed {len(uses)} times, "
            f"by islands {who}"
        )
    elif uses:
        row.consumed += number
    elif skipped := [span for span in covering if span.use == "skipped"]:
        row.lost += number
        row.ranges.append(Lost(key, begin, end, skipped[0].cause))
    elif any(not span.cause for span in covering):
        row.in_flight += number
    elif covering:
        row.lost += number
        row.ranges.append(Lost(key, begin, end, covering[-1].cause))
    elif held:
        row.unread += number
    else:
        row.deferred += number


def describe_report(report: Report, tokens: Sequence[str] = ()) -> str:
    """Format a table of epochs, the lines about ``tokens``, the lost ranges with their causes, and the problems."""
    if report.empty and report.ok:
        return "no island has joined the run yet: there is nothing to audit"
    lines = [f"up to slot {report.slot}"] if report.slot >= 0 else ["no slot was committed"]
    if not report.slots:
        lines = ['no slots (semi_sync.method = "none"): a sample is consumed once its inner step is done']
    if report.partial:
        lines = [
            f"partial audit: these ledgers end at slot {report.slot} and lack what {_named(report.missing_islands)} "
            "consumed without them, so the counts do not cover the whole run; also give the folders of the other "
            "sites"
        ]
    columns = ("samples", "consumed", "lost", "repeated", "in flight", "deferred", "unread")
    lines.append(f"{'source':<34} {'epoch':>5} " + " ".join(f"{c:>10}" for c in columns))
    for row in report.epochs:
        counts = (
            row.samples, row.consumed, row.lost, row.repeated, row.in_flight, row.deferred, row.unread,
        )  # fmt: skip
        cells = list(map(str, counts))
        if report.partial:  # another island may have consumed any of the remaining samples
            cells[1:] = f">={row.consumed}", "?", str(row.repeated), "?", "?", "?"
        name = f"{row.source} {row.path[-20:]}"
        lines.append(f"{name:<34} {row.epoch:>5} " + " ".join(f"{cell:>10}" for cell in cells))
    lines += tokens
    for mixture in report.mixtures:
        stage = f", the stage at {mixture.at_tokens:,} tokens" if mixture.at_tokens else ""
        samples = sum(mixture.consumed.values())
        lines.append(
            f"from slot {mixture.slot}{stage}: {describe_weights(mixture.consumed)} of {samples} samples"
        )
    for row in () if report.partial else report.epochs:
        for lost in row.ranges[:_SHOWN_RANGES]:
            lines.append(
                f"lost: epoch {row.epoch}, stream {lost.stream}, positions {lost.begin} to {lost.end - 1}: {lost.cause}"
            )
        if len(row.ranges) > _SHOWN_RANGES:
            lines.append(
                f"lost: epoch {row.epoch}: {len(row.ranges) - _SHOWN_RANGES} more ranges (see --json)"
            )
    lines += [f"note: {note}" for note in report.notes]
    lines += [f"broken: {problem}" for problem in report.problems]
    lines += [
        f"repeated early: source {early.source} has had {early.consumed} samples of later epochs, while "
        f"{early.unread} of epoch {early.epoch} are unread"
        for early in report.early_repeats
    ]
    return "\n".join([*lines, _conclusion(report)])


def _conclusion(report: Report) -> str:
    if not report.ok:
        return "the audit failed"
    if report.early_repeats:
        return (
            "the ledgers agree, but text was repeated while other text is unread "
            "(docs/guides/data.md#early-repeats)"
        )
    scope = "in these ledgers, " if report.partial else ""
    has_later_epochs = any(row.epoch and row.consumed for row in report.epochs)
    return f"{scope}every sample was consumed at most once{' per epoch' if has_later_epochs else ''}"


def _named(islands: Sequence[int]) -> str:
    return f"island{'s' if len(islands) > 1 else ''} {', '.join(map(str, islands))}"
