"""Train the runs of a planned sweep, one after the other."""

from collections.abc import Callable, Sequence
from contextlib import closing, suppress

from torchtitan_diloco.errors import EXIT_DONE, EXIT_FAILED, EXIT_RESUMABLE, UserError, writing_to
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.workflows.run.display import say
from torchtitan_diloco.workflows.run.folder import DataIdentity, RunFolder
from torchtitan_diloco.workflows.run.launch import Dependencies
from torchtitan_diloco.workflows.run.sweep.planning import Sweep
from torchtitan_diloco.workflows.run.sweep.results import Results
from torchtitan_diloco.workflows.run.sweep.trials import (
    FINAL,
    Trial,
    require_same_data,
    require_same_inputs,
    train,
)


def execute(
    sweep: Sweep, edges: Dependencies, show: Callable[[Results], None], *, keep_checkpoints: bool
) -> int:
    """Train the runs that have no result, ``show`` the table, write its CSV files and return the exit code."""
    data = _prepare_data(sweep.trials, edges)
    with closing(RunFolder(sweep.folder)):  # its lock keeps a second sweep from deleting a live run
        require_same_data(sweep.trials, data)
        with suppress(KeyboardInterrupt):
            for number, trial in enumerate(sweep.trials, 1):
                edges.stop.check()
                if trial.outcome().state not in FINAL:
                    require_same_inputs(trial)
                    title = f"[{number}/{len(sweep.trials)}] {trial.label}"
                    say(edges.console, title, style="bold")
                    outcome = train(trial, data[trial.point.label], edges, keep_checkpoints=keep_checkpoints)
                    say(edges.console, ": ".join(filter(None, (title, outcome.state, outcome.reason))))
        results = Results(sweep.trials)
        show(results)
        for name, text in results.csv_files().items():
            with writing_to(sweep.folder / name):
                write_whole(sweep.folder / name, [text.encode()])
            say(edges.console, f"wrote {sweep.folder / name}")
    left = {run["state"] for run in results.runs}.difference(FINAL)
    return EXIT_DONE if not left else EXIT_FAILED if left == {"failed"} else EXIT_RESUMABLE


def _prepare_data(trials: Sequence[Trial], edges: Dependencies) -> dict[str, DataIdentity]:
    """Prepare and check the corpora of every point before the first one trains."""
    data = {}
    for label, request in {trial.point.label: trial.request for trial in trials}.items():
        try:
            with edges.stop.interrupting():
                data[label] = edges.prepare(request.config, request.ranks)
        except UserError as error:
            raise UserError(f"point {label}: {error}") from None
    return data
