"""`torchtitan-diloco amend`: change settings of a run that goes on, on all of its islands at once."""

import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import tyro

from torchtitan_diloco.cli.overrides import split_overrides
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, require_expanded
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.config.validation.errors import COMMAND_LINE
from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.launcher.folder import CONFIG
from torchtitan_diloco.observe.reading import EventTail, read_state
from torchtitan_diloco.observe.requests import ask, take_back
from torchtitan_diloco.outer.amendments import AMENDABLE, MOMENTUM, WEIGHTS

LOOK_S = 0.5


@dataclass(kw_only=True, slots=True)
class AmendOptions:
    """Change settings of a run while it goes on: on all islands from the same slot on, wherever they are.

    Type it once, on a cluster where an island of the run trains (or has trained, and will go on), with the settings as
    --section.key value. It says from which slot on they hold, as soon as the islands have agreed; Ctrl-C ends the waiting,
    not the change. Files of the run need not be edited, and may be.
    """

    run: Annotated[Path, tyro.conf.Positional]
    """The run's folder, or its TOML file."""

    wait: bool = True
    """Wait until the islands have agreed."""

    weights: str | None = None
    """New weights of the [[data.sources]], one for each in their order, such as 3,1; 0 leaves one out."""


def main(argv: Sequence[str]) -> int:
    """The sub-command; returns the exit code. Raises UserError."""
    own, overrides = split_overrides(argv)
    options = tyro.cli(AmendOptions, args=own, prog="torchtitan-diloco amend")
    folder, changes = read(options.run, overrides, options.weights)
    islands = [path for path in sorted(folder.glob("island-*")) if read_state(path) is not None]
    if not islands:
        raise UserError(
            f"{folder} holds no island of a run; type this where one trains, with the run's folder or TOML file"
        )
    if all(_state(island) == "done" for island in islands):
        raise UserError(f"{folder}: the run is done, so there is nothing left to change")
    tails = [EventTail(island / "events.jsonl") for island in islands]
    for tail in tails:
        list(tail.read())
    name = f"{time.time():017.6f}-{uuid.uuid4().hex[:8]}"  # of two that come together the later one holds
    try:
        for island in islands:  # whichever of them lives passes it on
            ask(island, name, changes)
    except OSError as error:
        raise unwritable(folder, error) from None
    print(f"asked for: {', '.join(f'{key} = {value}' for key, value in changes.items())}", flush=True)
    return await_agreement(name, islands, tails) if options.wait else 0


def read(run: Path, overrides: Sequence[str], weights: str | None) -> tuple[Path, dict[str, Any]]:
    """The run's folder, and what is to change in it. Raises UserError naming what cannot be changed, and what can."""
    file = run / CONFIG if run.is_dir() else run
    if run.is_dir() and not file.exists():
        raise UserError(f"{run} has no {CONFIG}, which only `run` writes; give the run's TOML file instead")
    resolved = load_config(file, overrides)
    config = resolved.config
    given = [key for key, origin in resolved.origins.items() if origin == COMMAND_LINE]
    changes = {key: get(config, key) for key in given if not key.startswith("job.")}  # those say which run
    if weights is not None:
        changes[WEIGHTS] = read_weights(weights, len(config.data.sources))
    can = f"{', '.join(key for key in AMENDABLE if key != WEIGHTS)} can, and --weights of the data"
    if not changes:
        raise UserError(f"amend: say what is to change, as --section.key value; {can}")
    require_amendable(config, changes, can)
    if MOMENTUM in changes:
        before = load_config(file).config.semi_sync.outer.momentum
        if bool(before) != bool(changes[MOMENTUM]):
            raise UserError(
                f"{MOMENTUM}: cannot change from {before:g} to {changes[MOMENTUM]:g} in a run, since it keeps no momentum "
                "with one of them; give a number above 0, or begin another run"
            )
    if run.is_dir():
        return run, changes
    require_expanded(config, [DUMP_FOLDER])
    return run_folder(config), changes


def require_amendable(config: RunConfig, changes: dict[str, Any], can: str) -> None:
    """Raises UserError."""
    method = config.semi_sync.method
    for key in changes:
        if key not in AMENDABLE:
            raise UserError(f"{key} cannot be changed while a run goes on; {can}")
        if not method_traits(method).has_slots or (
            method_traits(method).plain_average and key.startswith("semi_sync.outer.")
        ):
            why = (
                "has no outer optimizer"
                if method_traits(method).plain_average
                else "has no slots from which it could hold"
            )
            raise UserError(f'{key} cannot be changed in this run: semi_sync.method = "{method}" {why}')


def read_weights(text: str, sources: int) -> list[float]:
    """Raises UserError unless there is a number for each source."""
    try:
        weights = [float(word) for word in text.split(",")]
    except ValueError:
        weights = []
    if len(weights) != sources or not all(0 <= weight < 1e9 for weight in weights) or not any(weights):
        raise UserError(
            f"--weights {text}: give a number for each of the {sources} [[data.sources]], in their order, such as "
            f"{','.join(['1'] * max(1, sources))}"
        )
    return weights


def await_agreement(name: str, islands: Sequence[Path], tails: Sequence[EventTail]) -> int:
    """Until an island here says that the run has agreed."""
    while True:
        at_work = any(_state(island) == "running" for island in islands)
        for event in (event for tail in tails for event in tail.read()):
            if event["event"] == "amend" and event.get("id") == name:
                print(f"all islands have agreed: it holds from slot {event['slot']} on")
                return 0
            if event["event"] == "error" and event.get("kind") == "amend" and event.get("id") == name:
                raise UserError(str(event.get("message")))
        if not at_work:
            if all(_state(island) == "done" for island in islands):
                with suppress(OSError):
                    take_back(islands[0].parent, name)  # it would hold if the run went on with more steps
                print("the run has ended before its islands could agree: nothing was changed")
                return 1
            print("no island of the run is at work here; they will agree on it once one goes on")
            return 0
        time.sleep(LOOK_S)


def _state(island: Path) -> str:
    state = read_state(island)
    return state.state if state else ""
