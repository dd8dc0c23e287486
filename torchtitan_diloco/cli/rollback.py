"""`torchtitan-diloco rollback`: return a whole run to a milestone or checkpoint."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import tyro

from torchtitan_diloco.cli.sources import SourceOptions, is_url
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.launcher.rollback import LocalRollback
from torchtitan_diloco.net.rollbacks import History, RemoteRollback, RollbackRequest


@dataclass(kw_only=True, slots=True)
class RollbackOptions(SourceOptions):
    """Return a whole run to a milestone or checkpoint. Run it once, at the hub or at any one site.

    Training islands follow at their next sync, and the others when they next start. Later checkpoints and milestones are
    moved to a folder named "discarded", and the run never returns to them. The command is safe to interrupt and to repeat.
    """

    run: Annotated[str, tyro.conf.Positional]
    """The hub's URL, for its milestones; or the run's folder or TOML file, for the checkpoints and milestones there."""

    token_file: Path | None = None
    """File that holds the hub's operator token."""

    to: int | None = None
    """The step to return to."""

    list: bool = False
    """Show the steps that the run can return to, and its earlier rollbacks."""

    skip_data: bool = False
    """Skip the samples that the run has consumed since that step. By default it reads [[data.sources]] again from there."""


def main(argv: Sequence[str]) -> int:
    """Run the command and return the exit code. Raises UserError."""
    options = tyro.cli(RollbackOptions, args=argv, prog="torchtitan-diloco rollback")
    if options.list == (options.to is not None) or (options.list and options.skip_data):
        raise UserError("rollback: give either --list, or --to STEP with or without --skip-data")
    if options.to is not None and options.to < 0:
        raise UserError(f"--to {options.to}: give a step that --list shows")
    options.reject_unused([options.run])
    run = (
        RemoteRollback(options.run, options.token(), str(options.ca_file or ""))
        if is_url(options.run)
        else LocalRollback(Path(options.run))
    )
    if options.to is None:
        print(describe(run.history()))
        return 0
    run.roll_back(RollbackRequest(options.to, options.skip_data))
    data = ", and skips the samples consumed since" if options.skip_data else ""
    if is_url(options.run):
        print(f"the run is rolled back to step {options.to}{data}")
        print("training islands follow at their next sync, and the others when they next start")
    else:
        print(f"requested: the run returns to step {options.to}{data}")
        print(
            "an island of this folder carries it out at its next sync or start; all other islands then follow"
        )
    print('the later checkpoints stay on the disk, in "discarded", until the next ones do not fit')
    return 0


def describe(history: History) -> str:
    """Format the output of --list."""
    lines = [f"{'step':>10} {'slot':>8} {'merged tokens':>18}  kept as"]
    lines += [f"{one.step:>10} {one.slot:>8} {one.tokens:>18,}  {one.kept_as}" for one in history.targets]
    if not history.targets:
        lines = [history.remedy]
    lines += [f"not usable: the {one.kept_as} at step {one.step}: {why}" for one, why in history.damaged]
    for rollback in history.rollbacks:
        # Those of checkpoint.load_step only count up.
        when = time.strftime(" on %Y-%m-%d %H:%M UTC", time.gmtime(rollback.generation))
        lines.append(f"rolled back to step {rollback.step}{when if rollback.generation > 10**9 else ''}")
    return "\n".join(lines)
