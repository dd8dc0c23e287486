"""`torchtitan-diloco branch`: set up a cooldown or another phase beside a run that goes on."""

import os
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import tyro

from torchtitan_diloco.cli import PROGRAM
from torchtitan_diloco.cli.arguments import Parser, shown, shown_as_output
from torchtitan_diloco.cli.sources import is_url
from torchtitan_diloco.cli.stdio import print_findings
from torchtitan_diloco.config.parsing.values import WrongValue, parse_text
from torchtitan_diloco.config.schema.fields import keys
from torchtitan_diloco.config.validation.timeouts import is_queued
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.reachability import needs_hub

if TYPE_CHECKING:
    from torchtitan_diloco.workflows.init.branch import Branch


@dataclass(kw_only=True, slots=True)
class BranchOptions:
    """Write the TOML file of a branch, which trains on from a milestone while the run goes on.

    Run it in the hub's folder or, with a Lighthouse, at a site. The branch gets the name of its file, its own port, and
    the mixture in effect. A cooldown has no later stages. The branch uses the sites' corpora and credentials. The milestone
    is linked to the folder NAME.origin, so the run's pruning does not affect the branch. The command validates the file, and
    prints the steps that start the branch.
    """

    run: Annotated[str, tyro.conf.Positional, shown("RUN")]
    """The run's TOML file, or a folder that `run` has written."""
    output: Annotated[Path, shown_as_output("FILE")] = Path("anneal.toml")
    """The file to write."""
    at: Annotated[str | None, shown("TOKENS", "the newest milestone")] = None
    """Start from the milestone that was kept for these merged tokens, such as 8T, or from a state within 1% of them."""
    step: Annotated[int | None, shown("STEP", "the newest milestone")] = None
    """Instead of --at, start from the checkpoint or milestone of this step."""
    cooldown: Annotated[str | None, shown("TOKENS", "the run's own length and schedule")] = None
    """Decay the learning rate over this many tokens, such as 200B, and then end. They must fill ten steps."""
    cooldown_steps: Annotated[int | None, shown("STEPS", "the run's own length and schedule")] = None
    """Likewise in steps, for a run without a token budget."""
    weights: Annotated[str | None, shown("WEIGHTS", "the mixture in effect")] = None
    """The sources to train on, such as web=0.7,math=0.3 or web=1,math=30%, or a weight for each source."""
    seq_len: Annotated[int | None, shown("TOKENS", "that of the run")] = None
    """Train on longer sequences, a multiple of those in the corpora. Nothing is tokenized again."""
    port: Annotated[int | None, shown("PORT", "the next free one")] = None
    """The port of the branch's hub or Lighthouse."""


PARSER = Parser[BranchOptions]("branch", BranchOptions)


def main(argv: Sequence[str]) -> int:
    options, _ = PARSER.parse(argv)
    if is_url(options.run):
        raise UserError(
            "RUN: a branch needs the files of a milestone; give the run's TOML file, in the hub's folder"
        )
    if options.at is not None and options.step is not None:
        raise UserError("--at and --step both choose the origin; give only one")
    if options.cooldown is not None and options.cooldown_steps is not None:
        raise UserError("--cooldown and --cooldown-steps both set the length; give only one")
    if options.cooldown_steps is not None and options.cooldown_steps < 1:
        raise UserError(f"--cooldown-steps {options.cooldown_steps}: give a number above 0")
    at = _tokens("--at", options.at)
    cooldown = _tokens("--cooldown", options.cooldown)
    from torchtitan_diloco.workflows.init.branch import Request, write_branch  # slow: imports Arrow

    request = Request(
        output=options.output,
        at=at,
        step=options.step,
        cooldown=cooldown,
        cooldown_steps=options.cooldown_steps,
        weights=options.weights,
        seq_len=options.seq_len,
        port=options.port,
    )
    branch = write_branch(Path(options.run), request)
    print(f"Wrote {options.output}.", *branch.remarks, "", sep="\n")
    _prepare_start(branch)
    return 0


def _tokens(option: str, text: str | None) -> int | None:
    if text is None:
        return None
    try:
        tokens = int(parse_text(keys()["training.tokens"], text) or 0)
    except WrongValue:
        tokens = 0
    if tokens < 1:
        raise UserError(f"{option} {text}: give a number of tokens, such as 200B, 2.5T or 50000")
    return tokens


def _prepare_start(branch: "Branch") -> None:
    """Print the warnings and the commands that start the branch. In the hub's folder, also write the sites' files."""
    config = branch.resolved.config
    file = shlex.quote(str(branch.resolved.path))
    if (
        needs_hub(config)
        and (config.transport.urls or config.transport.traits.hub_files)
        and os.path.isfile(config.hub.tokens)
    ):
        from torchtitan_diloco.cli.hub import init_from_file

        init_from_file(branch.resolved.path)  # it prints the warnings that concern a hub's host
        return
    print_findings(branch.warnings)
    if is_queued(config) or config.transport.urls or config.lighthouse.address:
        server = "hub serve" if needs_hub(config) else "lighthouse"
        origin = shlex.quote(config.checkpoint.initial_load_path or "")
        print(
            f"Copy the branch to the run's folder at each other site, and start it:\n\n  scp -rp {file} {origin} SITE:RUN/"
        )
        print(
            f"  {PROGRAM} {server} {file} --restart    # on the host of the run's server, which needs only the file"
        )
        print(f"  {PROGRAM} slurm submit {file} --island N    # at each site")
    else:
        print(f"Start it with: {PROGRAM} run {file}")
