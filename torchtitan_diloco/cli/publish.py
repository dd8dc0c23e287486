"""`torchtitan-diloco publish`: export the milestones that still need it, and run milestones.command for them."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from torchtitan_diloco.cli.arguments import ISLAND_ID, Parser, RunFile, shown
from torchtitan_diloco.config.folders import hub_folder, island_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, require_expanded
from torchtitan_diloco.errors import EXIT_DONE, EXIT_FAILED, EXIT_RESUMABLE, UserError
from torchtitan_diloco.net.mark_status import ask_lighthouse
from torchtitan_diloco.observe.milestone_command import following
from torchtitan_diloco.observe.milestone_publishers import (
    SETTING,
    HubPublisher,
    IslandPublisher,
    Publisher,
    subject_of,
)
from torchtitan_diloco.observe.milestone_scores import ScoreKeeper
from torchtitan_diloco.observe.score_curves import ScoreCurves
from torchtitan_diloco.store.folder import MilestonesPaths
from torchtitan_diloco.store.milestone_progress import MilestoneCommandProgress, progress_in
from torchtitan_diloco.util.process import require_program
from torchtitan_diloco.workflows.run.signals import stop_requests


@dataclass(kw_only=True, slots=True)
class PublishOptions:
    """Run milestones.export and milestones.command on this machine for the milestones that still need them, and wait.

    These are the milestones whose command was interrupted or has yet to start, and the newest one if its command has failed,
    has never run at this site, or has yet to learn of a rollback. Use it on the hub's host, or with a Lighthouse at any site
    that has the newest model. The exit code is 1 if the last command fails, and 75 after a signal. Any setting of FILE
    can be overridden with --section.key value.
    """

    file: RunFile
    """The run's TOML file."""
    island: Annotated[int | None, shown("N", "milestones.island"), ISLAND_ID] = None
    """The island whose milestones are used, unless a hub holds the model."""
    step: Annotated[int | None, shown("STEP", "none")] = None
    """First repeat the command for this earlier milestone, whose scores are missing."""


PARSER = Parser[PublishOptions]("publish", PublishOptions, with_settings=PublishOptions)


def main(argv: Sequence[str]) -> int:
    """Run the command and return the exit code. Raises UserError."""
    options, overrides = PARSER.parse(argv)
    config = load_config(options.file, overrides, needs_plugins=False).config
    stop = stop_requests()
    publisher: Publisher
    if config.hub_holds_model:
        publisher = HubPublisher(hub_folder(config), lambda: stop.count)
    else:
        island = config.milestones.island if options.island is None else options.island
        own = load_config(options.file, [*overrides, f"--island.id={island}"], needs_plugins=False)
        config = own.one_island().config
        require_expanded(config, [DUMP_FOLDER, "checkpoint.folder"])
        folder = island_folder(config)
        ask_lighthouse(config, island, folder, folder / config.checkpoint.folder)
        publisher = IslandPublisher(config, folder, lambda: stop.count)
        if config.milestones.actions and publisher.lacks_final_model():
            raise UserError(f"--island {island}: {publisher.describe_lack()}")
    if not config.milestones.actions:
        raise UserError(f"{SETTING}: is not set in {options.file}, nor is milestones.export; set either")
    if config.milestones.command:
        require_program(SETTING, config.milestones.command)
    subject = subject_of(config.milestones)
    if not (usable := publisher.usable()):
        raise UserError(
            f"FILE: {publisher.folder} has no milestone of the run's history; start `publish` in the run's working "
            "directory on the hub's host, or give the --island of this site"
        )
    earlier = {one.step: one for one in ScoreKeeper.unscored(usable[:-1])}
    if options.step is not None and options.step not in earlier:
        steps = ", ".join(map(str, earlier))
        remedy = f"give one of {steps}, or leave it out" if earlier else "leave it out"
        raise UserError(
            f"--step {options.step}: no milestone before the newest lacks its scores there; {remedy}"
        )
    again = None if options.step is None else earlier[options.step]
    print(f"the output of {subject} goes to {MilestonesPaths(publisher.folder).log}", flush=True)
    with following(config.milestones, publisher, ScoreCurves.of(config), by_hand=True, again=again) as finish:
        finish(lambda: stop.count)
    progress = progress_in(publisher.folder) or MilestoneCommandProgress()
    if publisher.waiting(progress):
        print(f"{subject} was interrupted; repeat `publish` to continue")
        return EXIT_RESUMABLE
    print(progress.failure or f"{subject} has succeeded for the newest milestone, of step {usable[-1].step}")
    return EXIT_FAILED if progress.failure else EXIT_DONE
