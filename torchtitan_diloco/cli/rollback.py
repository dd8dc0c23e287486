"""`torchtitan-diloco rollback`: return a whole run to a milestone or checkpoint."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import tyro

from torchtitan_diloco.cli.arguments import Parser, shown
from torchtitan_diloco.cli.sources import SourceOptions, is_url
from torchtitan_diloco.cli.stdio import warn
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.hub_commands import (
    RemoteRollback,
    RollbackHistory,
    RollbackRequest,
    RollbackTarget,
)
from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.losses import held_out_before
from torchtitan_diloco.observe.views.tables import loss
from torchtitan_diloco.workflows.run.rollback import LocalRollback

POINTS = 4096
"""The validations to keep of each island, where the command reads the events itself."""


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
    to: Annotated[int | None, shown("STEP", "none", name="step")] = None
    """The step to return to. Give either this or --list."""
    list: bool = False
    """Show the steps that the run can return to, each with its latest held-out loss, and the earlier rollbacks."""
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
        print(describe(run.history(), _watched(options)))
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


def _watched(options: RollbackOptions) -> Run:
    """Return what `status` knows of the run. A rollback must not depend on that."""
    try:
        return options.open(options.run, POINTS)()
    except UserError as error:
        warn(f"the losses are unknown: {error}")
        return Run(options.run)


def _loss_of(target: RollbackTarget, run: Run) -> str:
    sample = held_out_before(run, target.step, target.slot)
    if sample is None:
        return "-"
    value = "not finite" if sample.value is None else loss(sample.value)
    return value if sample.step == target.step else f"{value} at {sample.step}"


def _kept_as(target: RollbackTarget) -> str:
    return f"{target.kept_as}, for {target.kept_for}" if target.kept_for else target.kept_as


def describe(history: RollbackHistory, run: Run) -> str:
    """Format the output of --list."""
    has_losses = any(one.held_out.last() for one in run.summaries().values())

    def cell(text: str) -> str:
        return f"{text:<18}  " if has_losses else ""

    lines = [f"{'step':>10} {'next slot':>10} {'merged tokens':>18}  {cell('held-out loss')}kept as"]
    lines += [
        f"{one.step:>10} {one.slot:>10} {one.tokens:>18,}  {cell(_loss_of(one, run))}{_kept_as(one)}"
        for one in history.targets
    ]
    if not history.targets:
        lines = [history.remedy]
    lines += [f"not usable: the {one.kept_as} at step {one.step}: {why}" for one, why in history.damaged]
    for rollback in history.rollbacks:
        # Those of checkpoint.load_step only count up.
        when = time.strftime(" on %Y-%m-%d %H:%M UTC", time.gmtime(rollback.generation))
        lines.append(f"rolled back to step {rollback.step}{when if rollback.generation > 10**9 else ''}")
    return "\n".join(lines)
