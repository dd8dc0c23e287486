"""Command line ``torchtitan-diloco COMMAND ...``; each command is a module here.

Its ``main(argv)`` returns the exit code, and raises UserError for wrong usage or configuration.
"""

import importlib
import sys
from collections.abc import Sequence
from types import ModuleType
from typing import NoReturn

from torchtitan_diloco import __version__
from torchtitan_diloco.cli.stdio import (
    best_effort_output,
    escape_unencodable_output,
    hide_leak_report,
    to_nowhere,
    wrap,
    wrapped_output,
)
from torchtitan_diloco.errors import (
    EXIT_DONE,
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_RESUMABLE,
    EXIT_USAGE,
    Resumable,
    UserError,
)
from torchtitan_diloco.workflows.run.signals import stop_requests

PROGRAM = "torchtitan-diloco"

FIRST_RUNS = {
    "A first run on this machine": (
        f"{PROGRAM} init",
        f"{PROGRAM} run quickstart.toml",
        f"{PROGRAM} status outputs/quickstart",
        f"{PROGRAM} export outputs/quickstart -o model",
    ),
    "A first run on clusters, through a hub (docs/guides/first-cluster-run.md)": (
        f"{PROGRAM} init --sites SITE SITE --wan 1Gbit,25ms  # prints every step",
        f"{PROGRAM} hub init run.toml",
        f"{PROGRAM} hub serve run.toml --restart",
        "bash commands.txt  # at each site, once it has the data; submits the jobs",
    ),
}
"""The command lines with which ``--help`` begins, in the order in which to run them."""

GROUPS = {
    "Train on this machine": {
        "init": "write a starting TOML file from a recipe, your text and your model",
        "run": "train with several islands on this machine",
        "sweep": "train a grid of settings and seeds, and compare them by held-out loss",
        "chaos": "inject faults into a local run and report goodput",
    },
    "Check before a run": {
        "validate": "check configuration files for errors and risky settings",
        "plan": "predict utilization, traffic and memory, or simulate goodput under failures",
        "preflight": "check network, storage and GPUs before starting a job",
        "selftest": "train, fail and resume a tiny model on this machine's devices or in a Slurm job",
    },
    "Connect the sites": {
        "hub": "set up, start and manage the hub, which merges the islands' updates",
        "forward": "let jobs without outbound access reach the hub through a login node",
        "mirror": "copy a spool between the hub and a site, over ssh or through a bucket",
        "lighthouse": "start the Lighthouse, which tracks membership for the gloo transport",
    },
    "Train on a cluster": {
        "slurm": "submit and manage an island's Slurm jobs, and list the known sites",
        "build-env": "build the Python environment or an image for a cluster without internet access",
    },
    "Watch and change a run": {
        "status": "show the state of a run's islands, or serve its dashboard",
        "report": "compare runs in a self-contained HTML file",
        "alerts": "send a test message to the webhook or command that receives a run's alerts",
        "amend": "change settings of a live run on all islands",
        "rollback": "return a whole run to a milestone or checkpoint",
        "branch": "set up a cooldown or another phase from a milestone, while the run goes on",
    },
    "Data and weights": {
        "data": "prepare, copy, verify and inspect corpora, and audit the samples that a run consumed",
        "eval": "measure the held-out loss and perplexity of a run's global model",
        "export": "export a run's global parameters for TorchTitan or Hugging Face",
        "generate": "continue a prompt with a run's global model",
        "publish": "run milestones.export and milestones.command where they are still due",
    },
}
"""The commands by purpose, each with its help line."""

COMMANDS = {name: line for commands in GROUPS.values() for name, line in commands.items()}
"""Help line of each command. Only the chosen command's module is imported."""

DRAINING = frozenset({"run", "chaos", "sweep"})
"""Commands that handle stop signals themselves and keep running when their output is closed."""

STANDALONE = frozenset({"forward", "mirror", "build-env"})
"""Commands that are programs in ``standalone``, with their own parsers and errors."""

VERBATIM_FLAGS = frozenset({"--json", "--dry-run", "--dry_run", "--prompt"})
"""With these flags, stdout carries data or a script, which is not wrapped even in a terminal."""


def usage() -> str:
    """The text of ``--help``."""
    width = max(map(len, COMMANDS))
    first_runs = (
        f"{title}:\n" + "".join(f"  {line}\n" for line in lines) for title, lines in FIRST_RUNS.items()
    )
    groups = (
        f"{title}:\n" + "".join(f"  {name:<{width}}  {line}\n" for name, line in commands.items())
        for title, commands in GROUPS.items()
    )
    return "\n".join(
        (
            f"usage: {PROGRAM} COMMAND ...\n       {PROGRAM} --version\n",
            *first_runs,
            *(wrap(group, 80) for group in groups),
            f"Run {PROGRAM} COMMAND --help for a command's options.",
        )
    )


def main(argv: Sequence[str] | None = None) -> NoReturn:
    """Run a command and exit: 0 done, 2 wrong usage or configuration, 75 stopped early and resumable, 1 failure."""
    escape_unencodable_output()
    hide_leak_report()
    sys.exit(dispatch(list(sys.argv[1:] if argv is None else argv)))


def dispatch(argv: list[str]) -> int:
    """As `main`, returning the exit code.

    Any other exception is a defect and passes through: the interpreter shows its stack trace and exits 1. So does the
    SystemExit of a command's own argument parser.
    """
    with wrapped_output(stdout=VERBATIM_FLAGS.isdisjoint(argv)):
        return _dispatch(argv)


def _dispatch(argv: list[str]) -> int:
    if argv and argv[0] in DRAINING:
        stop_requests()
        with best_effort_output():
            return _command(argv)
    try:
        try:
            return _command(argv)
        finally:  # also after --help, which raises SystemExit
            if sys.stdout is not None:
                sys.stdout.flush()
    except BrokenPipeError:
        # The pipe is closed (`... | head`). Discard buffered output, or the flush at exit would fail too.
        to_nowhere(sys.stdout)
        return EXIT_FAILED


def module_of(command: str) -> ModuleType:
    """Import the module that implements a command."""
    package = "standalone" if command in STANDALONE else "cli"
    return importlib.import_module(f"torchtitan_diloco.{package}.{command.replace('-', '_')}")


def _run(command: str, arguments: list[str]) -> int:
    module = module_of(command)
    if command not in STANDALONE:
        return int(module.main(arguments))
    try:
        return int(module.run(arguments))
    except module.UsageError as error:
        raise UserError(str(error)) from None


def _command(argv: list[str]) -> int:
    if argv and argv[0] in ("-h", "--help"):
        print(usage())
        return EXIT_DONE
    if argv and argv[0] == "--version":
        print(f"torchtitan-diloco {__version__}")
        return EXIT_DONE
    if not argv or argv[0] not in COMMANDS:
        wrong = f'there is no command "{argv[0]}"' if argv else "a command is missing"
        print(f"error: {wrong}\n{usage()}", file=sys.stderr)
        return EXIT_USAGE
    try:
        return _run(argv[0], argv[1:])
    except UserError as e:
        print("\n".join(f"error: {line}" for line in str(e).splitlines()), file=sys.stderr)
        return EXIT_USAGE
    except Resumable as e:
        print(f"stopped early, can be continued: {e}", file=sys.stderr)
        return EXIT_RESUMABLE
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return EXIT_INTERRUPTED
