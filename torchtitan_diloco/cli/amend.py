"""`torchtitan-diloco amend`: change settings of a live run on all islands."""

import json
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import msgspec
import tomli
import tyro

from torchtitan_diloco.cli.arguments import Parser, shown
from torchtitan_diloco.cli.lighthouse_status import remote_gloo_run
from torchtitan_diloco.cli.sources import SourceOptions, is_url
from torchtitan_diloco.config.folders import island_folder, run_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, require_expanded
from torchtitan_diloco.config.parsing.overrides import parse_overrides
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.parsing.values import WrongValue, parse_text
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.config.run_defaults import DefaultsSource
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stages import written_plan, wrong_shares
from torchtitan_diloco.config.validation.errors import COMMAND_LINE
from torchtitan_diloco.config.validation.ranges import RANGES, broken_range
from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.net.hub_commands import (
    AMEND_CHOICES,
    AmendmentEntry,
    RemoteAmendments,
    outlasts_the_end,
    require_amendable_method,
    run_is_done,
)
from torchtitan_diloco.observe.reading import EventTail, read_state
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.observe.views.tables import printable
from torchtitan_diloco.outer.history.amendments import (
    AMENDABLE,
    LARGEST_LR_SCALE,
    LR_SCALE,
    MOMENTUM,
    SOURCES,
    STAGES,
    TOKENS,
    WEIGHTS,
)
from torchtitan_diloco.outer.history.in_effect import Request, describe_request, new_request_id
from torchtitan_diloco.outer.history.stages import Plan, Stage, plan_from_json, plan_to_json, require_kept
from torchtitan_diloco.outer.history.weights import as_numbers, is_weight, parse_weight
from torchtitan_diloco.store.amendment_requests import ask, take_back
from torchtitan_diloco.store.folder import IslandPaths, RunPaths

LOOK_S = 0.5


@dataclass(kw_only=True, slots=True)
class AmendOptions(SourceOptions):
    """Change settings of a live run. All islands apply the change at the same slot.

    Give the changes as --section.key value. Run the command once, either with the hub or on a cluster where an island is
    training or will resume. It prints the slot once the islands have agreed. Ctrl-C stops waiting but does not cancel
    the change. You need not edit the run's TOML files.
    """

    run: Annotated[str, tyro.conf.Positional, shown("RUN")]
    """The hub's URL, or the run's folder or TOML file. In the hub's folder, the file stands for the hub."""
    token_file: Annotated[Path | None, shown("FILE", "the account's token")] = None
    """File that holds the hub's operator token. It is not needed if RUN is the TOML file in the hub's folder."""
    wait: bool = True
    """Wait until the islands have agreed. With --no-wait, the command returns as soon as it has made the request."""
    weights: Annotated[str | None, shown("W,W...", "unchanged")] = None
    """New weights of the [[data.sources]], in order, such as 3,1 or 25%,1. A weight of 0 disables a source. They hold
    until the next stage."""
    lr_scale: Annotated[float | None, shown("FACTOR", "unchanged")] = None
    """Multiply the configured inner learning rate by this factor. It replaces an earlier factor, so 1 undoes it."""
    stages: bool = False
    """Send the [[stages]] of the TOML file that RUN names. Those that have begun must be unchanged."""
    stages_from: Annotated[Path | None, shown("FILE", "RUN")] = None
    """Like --stages, from this file. It may have only [[stages]] if RUN is the run's TOML file, or a folder that has it."""
    list: bool = False
    """Show the amendments that the hub has received, and whether the run has adopted them."""


PARSER = Parser[AmendOptions]("amend", AmendOptions, with_settings=AmendOptions)


def main(argv: Sequence[str]) -> int:
    """Run the command and return the exit code. Raises UserError."""
    options, overrides = PARSER.parse(argv)
    selects_run = any(word.startswith("--job.") for word in overrides)
    if options.stages and not options.stages_from:
        options.stages_from = _own_file(options.run)
    named = Path(options.run)
    source = options.run = ("" if selects_run else options.hub_of(options.run)) or options.run
    options.reject_unused([source])
    if options.list and (
        not is_url(source)
        or overrides
        or (options.weights, options.lr_scale, options.stages_from) != (None, None, None)
    ):
        raise UserError(
            "--list takes the hub's URL and no changes; with a Lighthouse, `status FILE` on its host lists the amendments"
        )
    stages = read_stages(options.stages_from, named, overrides)
    return (amend_at_hub if is_url(source) else amend_at_site)(options, overrides, stages)


def _own_file(run: str) -> Path:
    if not os.path.isfile(run):  # the copy in a run's folder lacks the user's edit
        raise UserError(
            f"--stages: {run} is not a TOML file; name the file that has the stages with --stages-from"
        )
    return Path(run)


def _lone_stages(file: Path) -> Any:
    """Return the [[stages]] of a file that has nothing else, or else None."""
    with suppress(OSError, ValueError, RecursionError):  # loading the file reports that
        tables = tomli.loads(file.read_text(encoding="utf-8-sig"))
        return tables[STAGES] if tables.keys() == {STAGES} else None
    return None


def _with_stages(file: Path, run: Path, overrides: Sequence[str]) -> Resolved:
    """Load a file with stages. If it has only those, the file of the ``run`` gives the other settings. Raises UserError."""
    if not (lone := _lone_stages(file)):
        return load_config(file, overrides, needs_plugins=False)
    run_file = RunPaths(run).config if run.is_dir() else run
    if not run_file.is_file():
        raise UserError(
            f"--stages-from: {file} has only [[{STAGES}]], and {run} has no TOML file with the sources that they name; give "
            "the run's TOML file as RUN, or add the stages to a copy of it"
        )
    return load_config(
        run_file, [*overrides, f"--{STAGES}", json.dumps(lone, default=str)], needs_plugins=False
    )


def read_stages(file: Path | None, run: Path, overrides: Sequence[str]) -> Request | None:
    """Return the request for the checked stages of a file, or None without a file. Raises UserError."""
    if file is None:
        return None
    from torchtitan_diloco.workflows.check.stored_run import staged_sources  # slow: imports Arrow

    resolved = _with_stages(file, run, overrides)
    if not resolved.config.stages and STAGES not in resolved.written:
        raise UserError(
            f"{file} has no [[{STAGES}]]; name the file that has them. To remove all stages that have not begun, write "
            f"`{STAGES} = []` at the top of the file"
        )
    request: dict[str, Any] = {STAGES: plan_to_json(written_plan(resolved.config))}
    # The name of a source depends on data.held_out, whose default is the run's.
    if resolved.defaults.source is DefaultsSource.RUN and (added := staged_sources(resolved.config)):
        request[SOURCES] = added
    return request


def _announce(changes: Request) -> None:
    print(f"requested: {describe_request(changes)}", flush=True)
    if WEIGHTS in changes:
        print("if the run has stages, these weights hold until the next one", flush=True)


def amend_at_hub(options: AmendOptions, overrides: Sequence[str], stages: Request | None) -> int:
    hub = RemoteAmendments(options.run, options.token(), str(options.ca_file or ""))
    if options.list:
        print("\n".join(map(describe_entry, hub.listing().entries)) or "the run has no amendments")
        return 0
    entry = hub.request(read_for_hub(overrides, options.weights, options.lr_scale, stages))
    _announce(entry.changes)
    return await_adoption(hub, entry.id) if options.wait else 0


def describe_entry(entry: AmendmentEntry) -> str:
    fate = {"pending": "pending", "adopted": f"from slot {entry.slot}", "dropped": f"dropped: {entry.reason}"}
    return printable(f"{describe_request(entry.changes)} ({fate[entry.status]})")


def await_adoption(hub: RemoteAmendments, name: str) -> int:
    """Wait until a slot adopts the request or no island is running, and return the exit code."""
    while True:
        try:
            listing = hub.listing()
        except UserError as error:
            print(f"the hub has stored the change, but no longer answers: {error}; check later with --list")
            return 0
        entry = next((each for each in listing.entries if each.id == name), None)
        if entry is None or entry.status == "dropped":
            raise UserError(entry.reason if entry else "the hub has lost the request; repeat the command")
        if entry.status == "adopted":
            print(f"all islands have agreed: the change applies from slot {entry.slot} on")
            return 0
        if not listing.members:
            print("no island is training; the hub keeps the change until the run's next sync")
            return 0
        time.sleep(LOOK_S)


def amend_at_site(options: AmendOptions, overrides: Sequence[str], stages: Request | None) -> int:
    folder, changes = read(Path(options.run), overrides, options.weights, options.lr_scale, stages)
    islands = [path for path in RunPaths(folder).island_folders().values() if read_state(path) is not None]
    if not islands and remote_gloo_run(options.run):
        raise UserError(
            f"{folder} holds no island of a run, and a Lighthouse takes no amendments; run amend at any one site, best "
            f"at one that is training. `torchtitan-diloco status {options.run}` shows the sites"
        )
    if not islands:
        raise UserError(
            f"{folder} holds no island of a run; run amend where an island trains, with the run's folder or TOML file, "
            "or give the hub's URL"
        )
    is_done = all(map(_has_finished, islands))
    if is_done and not outlasts_the_end(changes):
        raise UserError(f"{folder}: {run_is_done(changes)}")
    if STAGES in changes:
        _require_begun_stages(folder, plan_from_json(changes[STAGES]))
    tails = [EventTail(IslandPaths(island).events, last=0) for island in islands]
    name = new_request_id()
    try:
        for island in islands:  # any live island forwards the request
            ask(island, name, changes)
    except OSError as error:
        raise unwritable(folder, error) from None
    _announce(changes)
    if is_done:
        print(f"the run is done; it adopts these stages when you start it with a higher {TOKENS}")
        return 0
    return await_agreement(name, islands, tails) if options.wait else 0


def _require_begun_stages(folder: Path, plan: Plan) -> None:
    """Refuse now what an island would refuse only when its job starts. Raises UserError."""
    for summary in read_folders(folder).summaries().values():
        for stage in summary.begun_stages:
            try:
                require_kept(Stage.from_json(msgspec.to_builtins(stage)), stage.number - 2, plan)
            except ValueError as error:
                raise UserError(str(error)) from None


def read(
    run: Path,
    overrides: Sequence[str],
    weights: str | None,
    lr_scale: float | None = None,
    stages: Request | None = None,
) -> tuple[Path, dict[str, Any]]:
    """Return the run folder and the requested changes. Raise UserError for a setting that cannot be amended."""
    file = RunPaths(run).config if run.is_dir() else run
    if run.is_dir() and not file.exists():
        return run, _read_without_file(run, overrides, weights, lr_scale, stages)
    # The file's stages must not keep the user from lowering the budget below one of them.
    resolved = load_config(file, [*overrides, f"--{STAGES}", "[]"])
    config = resolved.config
    given = [key for key, origin in resolved.origins.items() if origin == COMMAND_LINE and key != STAGES]
    changes = {key: get(config, key) for key in given if not key.startswith("job.")}  # job.* selects the run
    changes = with_options(changes, weights, _source_count(config), lr_scale, stages)
    require_amendable(config, changes, AMEND_CHOICES)
    if TOKENS in changes and load_config(file).config.training.cooldown_tokens:
        raise UserError(f"{TOKENS}: this run is a cooldown; restart it with more training.cooldown_tokens")
    if TOKENS in changes and not (changes[TOKENS] and load_config(file).config.training.tokens):
        raise UserError(f"{TOKENS}: amend can change a run's token budget, but cannot add or remove one")
    if MOMENTUM in changes:
        before = load_config(file).config.semi_sync.outer.momentum
        if bool(before) != bool(changes[MOMENTUM]):
            raise UserError(
                f"{MOMENTUM}: cannot change from {before:g} to {changes[MOMENTUM]:g} in a run, since an amendment cannot "
                "change it to or from 0; start a new run for that"
            )
    if run.is_dir():
        return run, changes
    require_expanded(config, [DUMP_FOLDER])
    return run_folder(config), changes


def _source_count(config: RunConfig) -> int | None:
    """Return the number of sources of the islands here; None if that varies, so that the islands must check it."""
    views = island_configs(config)
    here = [view for view in views if os.path.isdir(island_folder(view))]
    counts = {len(view.data.sources) for view in here or views}
    return counts.pop() if len(counts) == 1 else None


def _read_without_file(
    folder: Path,
    overrides: Sequence[str],
    weights: str | None,
    lr_scale: float | None,
    stages: Request | None,
) -> dict[str, Any]:
    """Only `run` copies the file into the run's folder. Without it, the islands check the changes, as a hub would."""
    changes = read_for_hub(overrides, weights, lr_scale, stages)
    if method := read_folders(folder).method:
        require_amendable_method(method, changes)
    if TOKENS in changes:  # only the file shows whether the run is a cooldown
        raise UserError(
            f"{TOKENS}: {folder} has no {RunPaths.config} to check a budget against; give the run's TOML file"
        )
    return changes


def read_for_hub(
    overrides: Sequence[str], weights: str | None, lr_scale: float | None, stages: Request | None
) -> dict[str, Any]:
    """Return the requested changes, which the hub checks against the run. Raises UserError."""
    changes: dict[str, Any] = {}
    for override in parse_overrides(overrides):
        key = override.key
        if override.mistake:
            raise UserError(f"{COMMAND_LINE}: {key}: {override.mistake}")
        if key not in AMENDABLE:
            raise UserError(f"{key} cannot be changed in a live run; {AMEND_CHOICES}")
        try:
            changes[key] = parse_text(keys()[key], override.text)
        except WrongValue as error:
            raise UserError(f"{COMMAND_LINE}: {key}: {error}") from None
        for message in broken_range(changes[key], RANGES[key]) if key in RANGES else ():
            raise UserError(f"{COMMAND_LINE}: {key}: {message}")
    return with_options(changes, weights, None, lr_scale, stages)


def with_options(
    changes: dict[str, Any],
    weights: str | None,
    sources: int | None,
    lr_scale: float | None,
    stages: Request | None,
) -> dict[str, Any]:
    """Add the changes that have options of their own. Raises UserError if one is invalid, or if there is no change."""
    if weights is not None:
        changes[WEIGHTS] = read_weights(weights, weights.count(",") + 1 if sources is None else sources)
    if lr_scale is not None:
        if not AMENDABLE[LR_SCALE](lr_scale):
            raise UserError(
                f"--lr-scale {lr_scale:g}: give a factor above 0 and at most {LARGEST_LR_SCALE}, such as 0.5"
            )
        changes[LR_SCALE] = lr_scale
    if stages is not None:
        changes |= stages
    if not changes:
        raise UserError(f"amend: specify the changes as --section.key value; {AMEND_CHOICES}")
    return changes


def require_amendable(config: RunConfig, changes: dict[str, Any], can: str) -> None:
    """Raise UserError if a setting cannot be amended with this run's method."""
    require_amendable_method(config.semi_sync.method, changes, can)


def read_weights(text: str, sources: int) -> list[float]:
    """Return the weights as numbers. Raises UserError unless there is a number or a share for each source."""
    try:
        weights = [parse_weight(word) for word in text.split(",")]
    except ValueError:
        weights = []
    if len(weights) != sources or not all(map(is_weight, weights)) or not any(weights):
        raise UserError(
            f"--weights {text}: give a number for each of the {sources} [[data.sources]], in their order, such as "
            f"{','.join(['1'] * max(1, sources))}"
        )
    if message := next(wrong_shares({f"source {i}": each for i, each in enumerate(weights, 1)}), None):
        raise UserError(f"--weights {text}: {message}")
    return list(as_numbers(dict(enumerate(weights))).values())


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
            if all(map(_has_finished, islands)):
                with suppress(OSError):
                    take_back(islands[0].parent, name)  # or it would apply if the run were extended
                print("the run ended before its islands could agree, so nothing was changed")
                return 1
            print("no island of the run is running here; the change stays pending until one resumes")
            return 0
        time.sleep(LOOK_S)


def _has_finished(island: Path) -> bool:
    """Return whether the island is done, and no rollback will make it train again."""
    return _state(island) == "done" and not has_pending_request(island)


def _state(island: Path) -> str:
    state = read_state(island)
    return state.state if state else ""
