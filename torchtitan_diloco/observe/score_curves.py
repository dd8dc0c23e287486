"""Show the milestones' scores in TensorBoard and W&B, as a run of their own whose x axis is the merged tokens.

They cannot join an island's curves, because they arrive late, and often where no trainer runs. This module is also the
program that sends them to W&B, whose library has one run for each process.
"""

import logging
import os
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

import msgspec

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.observe.wandb_run import DISCARDED_TAG, SELECTORS, Steps, WandbWriter, exported
from torchtitan_diloco.store.events import RUN_ID
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.store.scores import Scored, load_scores
from torchtitan_diloco.util.process import run_command

logger = logging.getLogger(__name__)

NAME = "scores"
"""Names the run's subfolder, and begins the name of each curve."""
OF_THE_ISLAND = ("WANDB_SERVICE", "WANDB_RESUME", *SELECTORS)
"""The variables that concern only an island's own W&B run."""
WANDB_TIMEOUT = "the limit for W&B", 300.0


class ScoreCurves(msgspec.Struct, frozen=True):
    """Where a run's scores are shown. ``folder`` is relative to that of the hub or the island."""

    tensorboard: bool = False
    wandb: bool = False
    folder: str = IslandPaths.tensorboard
    run_name: str = ""
    run_id: str = ""

    @classmethod
    def of(cls, config: RunConfig, run_id: str = "") -> Self:
        metrics = config.metrics
        run_id = run_id or os.environ.get(RUN_ID, config.job.name)
        return cls(
            metrics.enable_tensorboard, metrics.enable_wandb, metrics.save_tb_folder, config.job.name, run_id
        )

    def draw(self, home: Path, scored: Sequence[Scored], variables: Mapping[str, str]) -> None:
        """Show the scores that are stored in ``home``. A failure is only logged, since the next call makes up for it."""
        folder = home / self.folder / NAME
        if self.tensorboard:
            try:
                _write_tensorboard(folder, scored)
            except OSError as error:
                logger.warning("%s cannot be written (%s); TensorBoard lacks scores", folder, error.strerror)
        if self.wandb and self._writer(folder).history().read() != _points(scored):
            command = [sys.executable, "-m", __name__, str(home), msgspec.json.encode(self).decode()]
            environment = {name: text for name, text in variables.items() if name not in OF_THE_ISLAND}
            environment[RUN_ID] = self.run_id
            if problem := run_command(command, environment, WANDB_TIMEOUT).problem:
                logger.warning("W&B lacks scores, since the process that sends them %s", problem)

    def _writer(self, folder: Path) -> WandbWriter:
        return WandbWriter(folder, self.run_name, island=None)

    def send(self, home: Path) -> None:
        """Add the new scores to the W&B run. That cannot forget any, so a new run replaces one that has discarded ones."""
        writer = self._writer(home / self.folder / NAME)
        history = writer.history()
        points = _points(load_scores(home))
        sent = history.read()
        if list(sent.items()) != list(points.items())[: len(sent)]:
            _log_to_wandb(writer, {}, DISCARDED_TAG)
            writer.count_rollback()
            sent = {}
            history.replace(sent)
        _log_to_wandb(writer, {step: point for step, point in points.items() if step not in sent})
        history.replace(points)


NO_CURVES = ScoreCurves()


def _x(one: Scored) -> int:
    return one.step if one.tokens is None else one.tokens


def _curves(one: Scored) -> dict[str, float]:
    return {f"{NAME}/{name}": value for name, value in one.scores.items() if value is not None}


def _points(scored: Sequence[Scored]) -> Steps:
    return {one.step: _curves(one) | ({} if one.tokens is None else {"tokens": one.tokens}) for one in scored}


def _write_tensorboard(folder: Path, scored: Sequence[Scored]) -> None:
    """Replace the event file. A TensorBoard that is running forgets the old one when the steps begin again."""
    from tensorboard.compat.proto.event_pb2 import Event, SessionLog  # slow
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.summary.writer.record_writer import RecordWriter

    now = time.time()
    events = [Event(wall_time=now, file_version="brain.Event:2")]
    events.append(Event(wall_time=now, session_log=SessionLog(status=SessionLog.START)))
    for one in scored:
        values = [Summary.Value(tag=tag, simple_value=value) for tag, value in _curves(one).items()]
        events.append(Event(wall_time=now, step=_x(one), summary=Summary(value=values)))
    folder.mkdir(parents=True, exist_ok=True)
    earlier = list(folder.glob("events.out.tfevents.*"))
    with open(folder / f"events.out.tfevents.{time.time_ns()}", "wb") as file:
        for event in events:
            RecordWriter(file).write(event.SerializeToString())
    for path in earlier:
        path.unlink()


def _log_to_wandb(writer: WandbWriter, points: Steps, tag: str = "") -> None:
    import wandb

    with exported(writer.variables()):
        # The same variables and default as in TorchTitan's logger, so that the run is beside the islands'.
        run = wandb.init(
            entity=os.getenv("WANDB_TEAM"),
            project=os.getenv("WANDB_PROJECT", "torchtitan"),
            name=os.environ["WANDB_RUN_NAME"],
            dir=writer.folder,
        )
    if any("tokens" in point for point in points.values()):
        run.define_metric(f"{NAME}/*", step_metric="tokens")
    for step, point in points.items():
        run.log(point, step=step)
    if tag:
        run.tags = (*(run.tags or ()), tag)
    run.finish()
    wandb.teardown()  # it reads the environment variables only once otherwise


if __name__ == "__main__":
    msgspec.json.decode(sys.argv[2], type=ScoreCurves).send(Path(sys.argv[1]))
