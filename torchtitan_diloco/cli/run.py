"""`torchtitan-diloco run`: all islands of one run on this machine, from one command."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from torchtitan_diloco.cli import PROGRAM
from torchtitan_diloco.cli.arguments import Parser, RunFile, shown
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, require_expanded
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.rules import require_ranks
from torchtitan_diloco.errors import EXIT_DONE, UserError
from torchtitan_diloco.store.tape import read_tape, recorded_islands
from torchtitan_diloco.workflows.check.hub_defaults import with_defaults_of_hub
from torchtitan_diloco.workflows.run.display import say
from torchtitan_diloco.workflows.run.launch import Dependencies, Request, launch
from torchtitan_diloco.workflows.run.supervisor import DRAIN_LIMIT_S


@dataclass(kw_only=True, slots=True)
class RunOptions:
    """Train on this machine. The command starts a Lighthouse or a hub and one torchrun per island, and shows their
    progress.

    Any setting of FILE can be overridden with --section.key value. On Ctrl-C every island saves a checkpoint and exits,
    and the exit code is 75. Run the same command to resume.
    """

    file: RunFile
    """The run's TOML file."""
    islands: Annotated[int | None, shown("N", "the [[islands]] of FILE, or its semi_sync.num_islands")] = None
    """Number of islands."""
    ranks: Annotated[
        str | None, shown("N[,N...]", "nodes x ranks of the island's [[islands]] table, or 1")
    ] = None
    """Processes per island: one number for all islands, or one number for each, such as 2,1."""
    max_restarts: Annotated[int, shown("N")] = 3
    """How often in a row an island that makes no progress is restarted."""
    drain_limit: Annotated[float, shown("SECONDS")] = DRAIN_LIMIT_S
    """Time that islands get to save and exit after a stop request, before they are killed."""
    fresh: bool = False
    """Move an earlier run of this name aside and start from scratch."""
    replay: Annotated[Path | None, shown("FOLDER", "no replay")] = None
    """Reproduce a finished decoupled run bit for bit from its folder, where each island has recorded the decisions
    that depended on timing (tape.jsonl). Give the same settings and another job.name.
    """


PARSER = Parser[RunOptions]("run", RunOptions, with_settings=RunOptions)


def parse_ranks(ranks: str, islands: int) -> list[int]:
    """Processes of each island. Raises UserError unless there is one positive number, or one per island."""
    words = [word.strip() for word in ranks.split(",")]
    if not all(word.isdigit() and int(word) > 0 for word in words):
        raise UserError(f"--ranks {ranks}: give a number above 0, or a comma list such as 2,1")
    if len(words) not in (1, islands):
        raise UserError(
            f"--ranks {ranks}: {len(words)} numbers for {islands} islands; give one number, or one per island"
        )
    return [int(word) for word in words] * (islands if len(words) == 1 else 1)


def island_ranks(ranks: str | None, config: RunConfig) -> dict[int, int]:
    """Island id -> processes: from `--ranks` if given, else from the [[islands]] tables, else 1. As `parse_ranks`."""
    ids = sorted(config.island_ids)
    if ranks is not None:
        return dict(zip(ids, parse_ranks(ranks, len(ids)), strict=True))
    return dict.fromkeys(ids, 1) | {table.id: table.nodes * (table.ranks or 1) for table in config.islands}


def request_of(
    file: Path, overrides: Sequence[str], *, islands: int | None, ranks: str | None, max_restarts: int, fresh: bool,
    drain_limit_s: float = DRAIN_LIMIT_S,
) -> Request:  # fmt: skip
    """Build the launch request from command-line arguments. Raise UserError for invalid usage or configuration."""
    if islands is not None:
        if islands < 1:
            raise UserError(f"--islands {islands}: give a number above 0")
        if any(word.partition("=")[0].replace("-", "_") == "__semi_sync.num_islands" for word in overrides):
            raise UserError("--islands and --semi_sync.num_islands set the same value: give one of them")
        overrides = ["--semi_sync.num_islands", str(islands), *overrides]
    for name in overrides:
        if name.partition("=")[0] == "--island.id":
            raise UserError("island.id: `run` numbers its islands itself, from 0; leave it out")
    resolved = with_defaults_of_hub(load_config(file, overrides), needs_token=False).with_model()
    config = resolved.config
    request = Request(
        config=config,
        ranks=island_ranks(ranks, config),
        max_restarts=max_restarts,
        fresh=fresh,
        drain_limit_s=drain_limit_s,
        defaulted=frozenset(resolved.origins) - resolved.written,
        resolved=resolved,
    )
    if config.semi_sync.traits.per_step and len(set(request.ranks.values())) > 1:
        raise UserError(
            f"--ranks {ranks or ', '.join(map(str, request.ranks.values()))}: all islands need the same number of "
            'processes with semi_sync.method = "sync"; give one number'
        )
    for island, number in request.ranks.items():
        require_ranks(for_island(config, island), number)
        require_expanded(for_island(config, island))
    require_expanded(config, [DUMP_FOLDER, "model.hf_assets_path"])
    if config.transport.traits.uses_hub and not config.transport.urls:
        require_expanded(config, ["hub.dir", "hub.spools"])
    if config.semi_sync.decoupled.replay:
        require_replayable(config, sorted(request.ranks))
    return request


def require_replayable(config: RunConfig, islands: list[int]) -> None:
    """Raise UserError unless the recorded run is another one, with these islands and complete tapes."""
    run = config.semi_sync.decoupled.replay
    if Path(run).resolve() == Path(config.job.dump_folder, config.job.name).resolve():
        raise UserError(f"--replay: {run} is this run's own folder; give the replay another --job.name")
    for island in islands:
        if (step := read_tape(run, island)[0]["step"]) and not config.checkpoint.initial_load_path:
            raise UserError(
                f"--replay: island {island} of {run} began at step {step}. If that run began from a checkpoint, give the "
                "same checkpoint.initial_load_path. A run that an island joined late cannot be replayed; record it "
                "again with a larger semi_sync.sync_every, so that all islands join before the first slot"
            )
    if (recorded := recorded_islands(run)) != islands:
        raise UserError(
            f"--replay: {run} had islands {recorded}, not {islands}; give --islands {len(recorded)}"
        )


def main(argv: Sequence[str], edges: Dependencies | None = None) -> int:
    options, overrides = PARSER.parse(argv)
    if options.max_restarts < 0:
        raise UserError(f"--max-restarts {options.max_restarts}: give 0 or more")
    if not options.drain_limit > 0:
        raise UserError(f"--drain-limit {options.drain_limit:g}: give a number of seconds above 0")
    if options.replay is not None:
        overrides = [*overrides, "--semi_sync.decoupled.replay", str(options.replay.resolve())]
    request = request_of(
        options.file,
        overrides,
        islands=options.islands,
        ranks=options.ranks,
        max_restarts=options.max_restarts,
        fresh=options.fresh,
        drain_limit_s=options.drain_limit,
    )
    edges = edges or Dependencies()
    code = launch(request, edges)
    if code == EXIT_DONE:
        say(edges.console, _next_step(request))
    return code


def _next_step(request: Request) -> str:
    """Return the command that exports a finished run's model, or the reason why there is none."""
    config = request.config
    if not any(for_island(config, island).checkpoint.enable for island in request.ranks):
        return "No island has saved the model; set checkpoint.enable = true to export it."
    command = shlex.join([PROGRAM, "export", str(run_folder(config)), "-o", "model"])
    return f"Export the model with:\n  {command}"
