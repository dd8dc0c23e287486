"""Run the supervisor for ``slurm/island.sbatch``, and print its commands as shell code.

    python -m torchtitan_diloco.slurm.decide NAME=VALUE ... -- TRAINER_ARGUMENTS

Jobs wait in the queue with a copy of the script, so keep the names here and the script's functions compatible.
"""

import json
import os
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import load_config, load_legible, take_config_file
from torchtitan_diloco.config.parsing.expansion import island_paths, require_expanded
from torchtitan_diloco.errors import EXIT_USAGE, UserError, may_pass
from torchtitan_diloco.observe.milestone_publishers import runs_at_island
from torchtitan_diloco.slurm.restarts import batch_effect, min_nodes_problem, node_counts, start_up_limit_s
from torchtitan_diloco.slurm.supervisor import CRASHED, Command, Facts, JobState, Supervisor
from torchtitan_diloco.store.events import INCARNATION

BEGIN, END = "<diloco-commands>", "</diloco-commands>"
"""Lines around the commands, because a container may print a banner."""


def decide(values: Mapping[str, str], trainer: Sequence[str], now: int) -> list[Command]:
    """Return the commands for the script's ``values``. Only a job's first call reads the configuration."""
    if "gap" not in values:
        return [
            (
                "give_up",
                str(EXIT_USAGE),
                "this job's script is older than release 1.0; run `slurm submit` again",
            )
        ]
    time_s, time_min_s = map(int, (values["backfill_s"] or "0 0").split())
    facts = Facts(
        job=values["job"],
        cluster=values["cluster"],
        batch_host=values["batch_host"],
        nodes=tuple(values["nodes"].split()),
        responding=tuple(values["responding"].split()),
        now=now,
        elapsed_s=int(values["elapsed"]),
        end=next((int(end) for end in values["end"].split() if end.isdecimal()), None),
        launched=bool(values["launched"]),
        step_code=int(values["code"]),
        warned=bool(values["warned"]),
        terminated=bool(values["terminated"]),
        drained=bool(values["drained"]),
        tries=int(values["tries"]),
        requeue=bool(values["requeue"]),
        is_gap=bool(values["gap"]),
        displaced=bool(values["displaced"]),
        time_s=time_s,
        time_min_s=time_min_s,
    )
    commands: list[Command] = []
    if values["state"]:
        state = JobState(**json.loads(values["state"]))
    else:
        file = None
        try:
            file, overrides = take_config_file(list(trainer))
            state, commands = _first_state(Path(file), overrides, facts, values["ranks"])
        except UserError as error:
            return _refuse(error, Path(file) if file else None)
    commands += Supervisor(facts, state).decide()
    return [("declare", "-g", f"job_state={json.dumps(asdict(state))}"), *commands]


def _first_state(
    file: Path, overrides: Sequence[str], facts: Facts, ranks_per_node: str
) -> tuple[JobState, list[Command]]:
    config = load_config(file, overrides).with_model().one_island().config
    # torchrun also takes words such as "gpu". Sizes that fit one rank per node fit most layouts.
    ranks = int(ranks_per_node) if ranks_per_node.isdecimal() else 1
    nodes = facts.nodes
    # A job in a gap may have fewer nodes than it has asked for. A user may also have resized the job by hand.
    asked = (config.table_of(config.island.id) or config.slurm).nodes or 1
    is_in_range = facts.time_s and node_counts(config, asked, ranks)[-1] <= len(nodes) <= asked
    full = asked if is_in_range else len(nodes)
    counts = node_counts(config, full, ranks)
    folder = island_folder(config)
    state = JobState(
        folder=str(folder),
        checkpoints=str(folder / config.checkpoint.folder),
        node_counts=list(counts),
        max_restarts=config.slurm.restarts,
        batch_effect=batch_effect(config),
        healthy=list(nodes),
        start_up_s=start_up_limit_s(config),
        command_timeout_s=config.milestones.longest_s if runs_at_island(config) else 0,
        publish_directives=config.slurm.publish_directives,
    )
    problem = min_nodes_problem(config, full, ranks)
    return state, [("log", f"warning: {problem}")] if problem else []


def _refuse(error: UserError, file: Path | None) -> list[Command]:
    """End the chain for a wrong configuration, but wait for a file system that is not mounted."""
    if may_pass(error) or (file is not None and _is_unreachable(file)):
        return [("wait_for_files", str(error))]
    return [("give_up", str(EXIT_USAGE), str(error))]


def _is_unreachable(file: Path) -> bool:
    """Return whether the file cannot be read for a reason other than a mistyped name."""
    try:
        file.open("rb").close()
    except (FileNotFoundError, IsADirectoryError):
        return not file.parent.is_dir()
    except OSError:
        return True
    return False


def tell_hub(commands: Sequence[Command], job: str, trainer: Sequence[str], is_gap: bool = False) -> None:
    """Report an end of the job or its chain that is not the trainer's own decision. The trainer reports the others."""
    reasons = {command[0]: command[-1] for command in commands}
    if is_final := "give_up" in reasons and not is_gap:
        reason = f"the job chain was cancelled, and needs `slurm submit` again: {reasons['give_up']}"
    elif why := reasons.get("give_up") or reasons.get("wait_for_files") or reasons.get(CRASHED):
        reason = f"job {job} has ended: {why}"
    else:
        return
    try:
        from torchtitan_diloco.net.reports import report_failure  # most calls need no HTTP client

        config = load_legible(*take_config_file(list(trainer)))
        require_expanded(config, {"transport.dir"}.intersection(island_paths(config)))
        incarnation = os.environ.get(INCARNATION, job)
        report_failure(config, island_folder(config), incarnation, "failed" if is_final else "down", reason)
    except (UserError, OSError, ImportError):
        pass  # the hub's address is unknown, or cannot be used; the commands log the cause


def main(arguments: Sequence[str]) -> None:
    """Print the commands for the command line above."""
    split = arguments.index("--")
    values = {name: value for name, _, value in (word.partition("=") for word in arguments[:split])}
    commands = decide(values, arguments[split + 1 :], int(time.time()))
    tell_hub(commands, values["job"], arguments[split + 1 :], is_gap=bool(values.get("gap")))
    commands = [command for command in commands if command[0] != CRASHED]
    text = "\n".join([BEGIN, *map(shlex.join, commands), END, ""])
    sys.stdout.buffer.write(text.replace("\0", "").encode(errors="surrogateescape"))


if __name__ == "__main__":
    main(sys.argv[1:])
