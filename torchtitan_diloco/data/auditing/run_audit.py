"""Read and audit the ledgers in run folders, and format the report."""

import json
from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.data.auditing.audit import Account, Report, audit
from torchtitan_diloco.data.auditing.ledger import LedgerReader, read_reading
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.summary.model import ACTIVE, Run
from torchtitan_diloco.observe.views.states import state_of
from torchtitan_diloco.store.folder import ANY_ISLAND, IslandPaths, RunPaths, island_name

SHOWN = 20
"""Maximum number of lost ranges printed per epoch."""


def audit_run(runs: Sequence[Path], *, setting: str = "RUN", events: Run | None = None) -> Report:
    """Audits a run from its folders (several, when islands lie on several file systems).

    ``events`` is the result of ``read_folders`` for them, if the caller has it.

    Raises UserError naming ``setting`` when there is no ledger below one of them, or one cannot be read.
    """
    if not runs:
        raise UserError(f"{setting}: no folder given; give the run folder, job.dump_folder/job.name")
    accounts, notes = [], []
    ledgers = LedgerReader()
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
                entries, broken = ledgers.read(path)
            except OSError as error:
                raise UserError(f"{setting}: cannot read {path}: {error.strerror}") from error
            if broken:
                notes.append(f"{path}: {broken} lines cannot be read and are left out")
            running = _will_continue(IslandPaths(path.parent).state)
            accounts.append(Account(island, entries, read_reading(IslandPaths(path.parent).reading), running))
    report = audit(accounts)
    report.notes += notes
    _check_coverage(report, accounts, events or read_folders(*runs))
    if report.empty and notes:
        report.problems.append("the readable ledger lines show no island that joined the run")
    return report


def _check_coverage(report: Report, accounts: Sequence[Account], run: Run) -> None:
    """A ledger has the slots of all islands, but only up to its island's last one."""
    present = {account.island for account in accounts}
    members = {int(i) for account in accounts for entry in account.entries for i in entry.get("members", ())}
    if report.slots and not report.empty:
        report.missing_islands = sorted((members | run.islands.keys()) - present)
    is_current = any(state_of(run.islands[i]) in (*ACTIVE, "done") for i in present & run.islands.keys())
    is_separate = any(account.has_own_history for account in accounts)
    report.partial = bool(report.missing_islands) and (is_separate or not is_current)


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


def describe(report: Report, tokens: Sequence[str] = ()) -> str:
    """Format a table of epochs, the lines of the token account, the lost ranges with their causes, and the problems."""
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
    for row in () if report.partial else report.epochs:
        for lost in row.ranges[:SHOWN]:
            lines.append(
                f"lost: epoch {row.epoch}, stream {lost.stream}, positions {lost.begin} to {lost.end - 1}: {lost.cause}"
            )
        if len(row.ranges) > SHOWN:
            lines.append(f"lost: epoch {row.epoch}: {len(row.ranges) - SHOWN} more ranges (see --json)")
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
