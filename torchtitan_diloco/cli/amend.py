"""`torchtitan-diloco amend`: change settings of a live run on all islands."""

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
from torchtitan_diloco.outer.amendments import AMENDABLE, MOMENTUM, TOKENS, WEIGHTS

LOOK_S = 0.5


@dataclass(kw_only=True, slots=True)
class AmendOptions:
    """Change settings of a live run. All islands apply the change at the same slot.

    Run this once, with --section.key value, on a cluster where an island is training or will resume. It prints the slot
    once the islands have agreed. Ctrl-C stops waiting but does not cancel the change. Editing the run's TOML files is
    optional.
    """

    run: Annotated[Path, tyro.conf.Positional]
    """The run's folder, or its TOML file."""

    wait: bool = True
    """Wait until the islands have agreed."""

    weights: str | None = None
    """New weights of the [[data.sources]], in order, such as 3,1. A weight of 0 disables a source."""


def main(argv: Sequence[str]) -> int:
    """Run the command and return the exit code. Raises UserError."""
    own, overrides = split_overrides(argv)
    options = tyro.cli(AmendOptions, args=own, prog="torchtitan-diloco amend")
    folder, changes = read(options.run, overrides, options.weights)
    islands = [path for path in sorted(folder.glob("island-*")) if read_state(path) is not None]
    if not islands:
        raise UserError(
            f"{folder} holds no island of a run; run amend where an island trains, with the run's folder or TOML file"
        )
    if all(_state(island) == "done" for island in islands):
        how = f"; to continue it, raise {TOKENS} in its file and start it again" if TOKENS in changes else ""
        raise UserError(f"{folder}: the run is done, so there is nothing left to change{how}")
    tails = [EventTail(island / "events.jsonl") for island in islands]
    for tail in tails:
        list(tail.read())
    name = f"{time.time():017.6f}-{uuid.uuid4().hex[:8]}"  # the later of two concurrent requests wins
    try:
        for island in islands:  # any live island forwards the request
            ask(island, name, changes)
    except OSError as error:
        raise unwritable(folder, error) from None
    print(f"requested: {', '.join(f'{key} = {value}' for key, value in changes.items())}", flush=True)
    return await_agreement(name, islands, tails) if options.wait else 0


def read(run: Path, overrides: Sequence[str], weights: str | None) -> tuple[Path, dict[str, Any]]:
    """Return the run folder and the requested changes. Raise UserError for a setting that cannot be amended."""
    file = run / CONFIG if run.is_dir() else run
    if run.is_dir() and not file.exists():
        raise UserError(f"{run} has no {CONFIG}, which only `run` writes; give the run's TOML file instead")
    resolved = load_config(file, overrides)
    config = resolved.config
    given = [key for key, origin in resolved.origins.items() if origin == COMMAND_LINE]
    changes = {key: get(config, key) for key in given if not key.startswith("job.")}  # job.* selects the run
    if weights is not None:
        changes[WEIGHTS] = read_weights(weights, len(config.data.sources))
    can = f"{', '.join(key for key in AMENDABLE if key != WEIGHTS)} can, and --weights of the data"
    if not changes:
        raise UserError(f"amend: specify the changes as --section.key value; {can}")
    require_amendable(config, changes, can)
    if TOKENS in changes and load_config(file).config.training.cooldown_tokens:
        raise UserError(f"{TOKENS}: this run is a cooldown; restart it with more training.cooldown_tokens")
    if TOKENS in changes and not (changes[TOKENS] and load_config(file).config.training.tokens):
        raise UserError(f"{TOKENS}: amend can change a run's token budget, but cannot add or remove one")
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
    """Raise UserError if a setting cannot be amended with this run's method."""
    method = config.semi_sync.method
    for key in changes:
        if method_traits(method).gossip:
            raise UserError(f'{key} cannot be changed in a live run with semi_sync.method = "{method}"')
        if key not in AMENDABLE:
            raise UserError(f"{key} cannot be changed in a live run; {can}")
        if not method_traits(method).has_slots or (
            method_traits(method).plain_average and key.startswith("semi_sync.outer.")
        ):
            why = (
                "has no outer optimizer"
                if method_traits(method).plain_average
                else "has no slots at which to apply it"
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
    """Wait until a local island reports the outcome or none is running, and return the exit code."""
    while True:
        at_work = any(_state(island) == "running" for island in islands)
        for event in (event for tail in tails for event in tail.read()):
            if event["event"] == "amend" and event.get("id") == name:
                print(f"all islands have agreed: the change applies from slot {event['slot']} on")
                return 0
            if event["event"] == "error" and event.get("kind") == "amend" and event.get("id") == name:
                raise UserError(str(event.get("message")))
        if not at_work:
            if all(_state(island) == "done" for island in islands):
                with suppress(OSError):
                    take_back(islands[0].parent, name)  # or it would apply if the run were extended
                print("the run has ended before its islands could agree: nothing was changed")
                return 1
            print("no island of the run is running here; the change stays pending until one resumes")
            return 0
        time.sleep(LOOK_S)


def _state(island: Path) -> str:
    state = read_state(island)
    return state.state if state else ""
