"""`torchtitan-diloco rollback`: return a whole run to a milestone or checkpoint."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import tyro

from torchtitan_diloco.cli.arguments import Also, Parser, shown
from torchtitan_diloco.cli.sources import SourceOptions, is_url
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.hub_commands import RemoteRollback, RollbackHistory, RollbackRequest
from torchtitan_diloco.workflows.run.rollback import LocalRollback


@dataclass(kw_only=True, slots=True)
class RollbackOptions(SourceOptions):
    """Return a whole run to a milestone or checkpoint. Run the command once, at the hub or at any one site.

    Islands that are training follow at their next sync, and the others when they next start. Later checkpoints and
    milestones are moved to a folder named "discarded", and the run never returns to them. The command is safe to
    interrupt and to repeat.
    """

    run: Annotated[str, tyro.conf.Positional, shown("RUN")]
    """The hub's URL, to use the hub's milestones; or the run's folder or TOML file, to use the checkpoints and
    milestones in that folder. In the hub's folder, the file stands for the hub.
    """
    token_file: Annotated[Path | None, shown("FILE", "the account's token")] = None
    """File that holds the hub's operator token. It is not needed if RUN is the TOML file in the hub's folder."""
    to: Annotated[int | None, shown("STEP", "none", name="step"), Also("--to")] = None
    """The step to return to. Give either this or --list."""
    list: bool = False
    """Show the steps that the run can return to, and its earlier rollbacks."""
    skip_data: bool = False
    """Skip the samples that the run has consumed since that step. Without this flag, the run reads them again."""


PARSER = Parser[RollbackOptions]("rollback", RollbackOptions)


def main(argv: Sequence[str]) -> int:
    options, _ = PARSER.parse(argv)
    if options.list == (options.to is not None) or (options.list and options.skip_data):
        raise UserError("rollback: give either --list, or --step STEP with or without --skip-data")
    if options.to is not None and options.to < 0:
        raise UserError(f"--step {options.to}: give a step that --list shows")
    options.run = options.hub_of(options.run) or options.run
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
            "an island in this folder rolls back at its next sync or start, and all other islands then follow"
        )
    print('the later checkpoints stay in "discarded" until new checkpoints need the disk space')
    return 0


def describe(history: RollbackHistory) -> str:
    """Format the output of --list."""
    lines = [f"{'step':>10} {'next slot':>10} {'merged tokens':>18}  kept as"]
    lines += [f"{one.step:>10} {one.slot:>10} {one.tokens:>18,}  {one.kept_as}" for one in history.targets]
    if not history.targets:
        lines = [history.remedy]
    lines += [f"not usable: the {one.kept_as} at step {one.step}: {why}" for one, why in history.damaged]
    for rollback in history.rollbacks:
        # Those of checkpoint.load_step only count up.
        when = time.strftime(" on %Y-%m-%d %H:%M UTC", time.gmtime(rollback.generation))
        lines.append(f"rolled back to step {rollback.step}{when if rollback.generation > 10**9 else ''}")
    return "\n".join(lines)
