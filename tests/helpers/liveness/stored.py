"""Sites with real checkpoint folders, milestones and a milestone command, which the product's code selects and discards."""

import json
import shutil
from concurrent.futures import Future
from contextlib import nullcontext
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

from torchtitan_diloco.config.schema.monitoring import MilestonesConfig
from torchtitan_diloco.errors import RunEnded
from torchtitan_diloco.observe import milestone_command
from torchtitan_diloco.observe.milestone_command import following
from torchtitan_diloco.observe.milestone_programs import MilestonePrograms
from torchtitan_diloco.observe.milestone_publishers import IslandPublisher
from torchtitan_diloco.store import rollbacks
from torchtitan_diloco.store.commit_marker import CommitMarker, complete_checkpoints, hashed, write_marker
from torchtitan_diloco.store.folder import MILESTONES
from torchtitan_diloco.store.milestones import MilestoneWriter
from torchtitan_diloco.store.outer_state import write_outer
from torchtitan_diloco.titan.checkpoint import milestones
from torchtitan_diloco.titan.checkpoint.milestones import IslandMilestones
from torchtitan_diloco.titan.checkpoint.saving import Ranks
from torchtitan_diloco.titan.checkpoint.selection import choose_checkpoint
from torchtitan_diloco.util.process import CommandResult

KEPT_CHECKPOINTS = 3
PUBLISHING = MilestonesConfig(command=["publish"])
ASKED = {"load_step": -1, "exclude_from_loading": []}


class Published(NamedTuple):
    """A milestone for which the command has run from ``began`` on, in a job or a `publish` that has begun at ``started``."""

    started: float
    began: float
    step: int
    outer: dict
    discarded: list


def observe_commands(stack, clock, seconds):
    """Let the milestone command take ``seconds()`` on the virtual clock, and return the list of what it has published."""
    published = []
    start = MilestonePrograms.__init__

    def init(command, *arguments):
        command.started = clock.now
        start(command, *arguments)

    def run(command, milestone, discarded, scores, is_kept):
        began = clock.now
        if command.is_closed.wait(seconds()) or not is_kept():
            return CommandResult("was killed")
        published.append(Published(command.started, began, milestone.step, milestone.outer, discarded))
        return CommandResult("")

    def at_once(call, *arguments):
        future = Future()
        future.set_result(call(*arguments))
        return future

    executor = SimpleNamespace(submit=at_once)
    stack.enter_context(mock.patch.multiple(MilestonePrograms, __init__=init, run=run))
    stack.enter_context(mock.patch.object(milestone_command, "POLL_S", 8.0))
    stack.enter_context(mock.patch.object(milestones, "ThreadPoolExecutor", return_value=executor))
    return published


@dataclass
class StoredSite:
    """A part of a ``Site`` that does with its folder what the trainer does. The learners stay in memory.

    Attributes:
        publisher: The island that runs the command; None if a hub does.
        untrained: The learner of a job without a checkpoint.
        saves: The learner and the ``_saved`` of every checkpoint, which holds its index.
    """

    publisher: int | None = None
    untrained: object = None
    saves: list = field(default_factory=list)

    @property
    def home(self):
        return self.folder / f"island-{self.island.id}"

    @property
    def checkpoints(self):
        return self.home / "checkpoint"

    def island_publisher(self, is_stopping=bool):
        checkpoint = SimpleNamespace(folder="checkpoint")
        config = SimpleNamespace(checkpoint=checkpoint, island=self.island, milestones=MilestonesConfig())
        return IslandPublisher(config, self.home, is_stopping)

    def run_job(self, *arguments):
        if self.untrained is None:
            self.untrained = self.learner
        discarded = rollbacks.discarded_on_request(self.folder, self.checkpoints)
        marker = choose_checkpoint(self.checkpoints, ASKED, False, Ranks(), shutil.rmtree, discarded).seal
        self.learner, self._saved = self.saves[marker.asked["index"]] if marker else (self.untrained, None)
        return super().run_job(*arguments)

    def _train(self, learner):
        method = self.method
        setup = method.setup
        setup.checkpoints = self.checkpoints
        setup.on_rollback = self._roll_back
        is_publisher = self.publisher == self.island.id
        writer = MilestoneWriter(self.checkpoints / MILESTONES, 2 * self.save_every, PUBLISHING.keep)
        other = None if is_publisher else self.publisher
        self._milestones = IslandMilestones(writer, method.progress, setup.trace, method.last_step, other)
        self._written = self._saved and (self._saved[0], json.loads(self._saved[1])["outer"])
        self._has_ended = False
        self._observe(method)
        setup.trace.state("running")
        command = nullcontext(lambda _: None)
        if is_publisher:
            command = following(PUBLISHING, self.island_publisher(lambda: self._is_stopping))
        self._is_stopping = False
        with command as finish:
            reason = super()._train(learner)
            is_done = reason == "done" or self._has_ended
            self._is_stopping = not is_done
            setup.trace.state("done" if is_done else "resume", "" if reason == "done" else reason)
            if is_done:
                finish(lambda: self._sleep(2.0))  # a job that waits for a command is not idle
        return reason

    def _observe(self, method):
        join, leave = method.join, method.leave

        def observe_join(step):
            try:
                return join(step)
            except RunEnded:
                self._has_ended = True
                raise

        def observe_leave(reason):
            if reason == "done":
                self._milestones.keep_final(self.step)
            leave(reason)

        method.join, method.leave = observe_join, observe_leave

    def _roll_back(self, known, step):
        rollbacks.discard(self.checkpoints, known)
        self._save_requested = True

    def _save(self, learner, seconds=0.0):
        before = self._saved
        super()._save(learner, seconds)
        if self._saved is before:
            return
        step, text, tensors = self._saved
        description = json.loads(text)
        if self._written == (step, description["outer"]):  # as in a job that only serves the final model
            return
        self._written = step, description["outer"]
        self.saves.append((self.learner, self._saved))
        number = max((marker.number for _, marker in complete_checkpoints(self.checkpoints)), default=0) + 1
        path = self.checkpoints / f"step-{step}"
        shutil.rmtree(path, ignore_errors=True)
        write_outer(path, description, tensors)
        files = {file.name: hashed(file) for file in path.iterdir()}
        asked = ASKED | {"index": len(self.saves) - 1}
        marker = CommitMarker(step=step, number=number, files=files, states=("optimizer",), asked=asked)
        write_marker(path, marker)
        rollbacks.discard_lost(self.checkpoints)
        self._milestones.offer(path, marker)
        for old, _ in complete_checkpoints(self.checkpoints)[KEPT_CHECKPOINTS:]:
            shutil.rmtree(old)
