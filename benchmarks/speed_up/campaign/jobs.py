"""The program of one job. The hooks only pace and measure it."""

import math
import os
import time
from collections.abc import Callable, MutableSequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from safetensors.torch import save

from benchmarks.speed_up import programs
from benchmarks.speed_up.campaign.arms import HEARTBEAT_TIMEOUT_S, HOUR_S, SAVE_EVERY
from torchtitan_diloco.exchange import transport
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.versions import TITAN_03

REQUEST = "snapshot-wanted"
"""A file with the current hour. The first island to end a step deletes it, and saves the model for the plot."""


@dataclass
class JobProbe:
    """Paces the steps, and saves the requested snapshots.

    A step that had to wait for a core shortens the next sleeps, so that steps take ``pace_s`` on average.
    Start-ups, syncs and checkpoints are not made up for.

    Attributes:
        seconds: The site's sums over all jobs: the time of its steps at that pace, and the time that they took longer.
    """

    folder: Path
    pace_s: float
    seconds: MutableSequence[float]
    _behind_s: float = 0.0

    def before_rest(self, began: float, weights: Callable[[], programs.Weights]) -> None:
        with suppress(FileNotFoundError):
            hour = (self.folder / REQUEST).read_text()
            (self.folder / REQUEST).unlink()
            write_whole(self.folder / f"{hour}.safetensors", [save(weights())])
        time.sleep(max(0.0, began + self.pace_s - self._behind_s - time.monotonic()))
        excess_s = time.monotonic() - began - self.pace_s
        self._behind_s += excess_s
        self.seconds[0] += self.pace_s
        self.seconds[1] += excess_s


def our_job(words: list[str], probe: JobProbe, end: float | None = None) -> None:
    """``end`` is the job's end in epoch seconds, if the island is to know it."""
    if end is not None:
        os.environ["SLURM_JOB_END_TIME"] = str(math.ceil(end))
    # A leaving island waits two seconds for its peers. That has no setting, and would be 24 minutes of the calendar.
    transport.SIGNAL_SKEW_S *= HOUR_S / 3600
    programs.our_island(words, probe.before_rest)


def stock_job(words: list[str], probe: JobProbe) -> None:
    """Run TorchTitan's TorchFT trainer, with its own fragments, outer optimizer, heal and checkpoints."""
    import torchft

    from benchmarks import torchft_island as island

    def before_rest(trainer: island.PacedTrainer, *_: Any) -> None:
        probe.before_rest(trainer._began, partial(programs.own_weights, trainer.model_parts[0]))

    # The machine's host name is unreachable from a network namespace.
    torchft.Manager = partial(torchft.Manager, hostname=os.environ["MASTER_ADDR"])
    os.environ["TORCHFT_TIMEOUT_SEC"] = str(round(4 * HEARTBEAT_TIMEOUT_S))
    programs.before(island.PacedTrainer, "_rest", before_rest)
    config = island.upstream_config(words)
    checkpoints = config.checkpoint if TITAN_03 else config.checkpointer
    checkpoints.interval = SAVE_EVERY
    checkpoints.keep_latest_k = 2
    checkpoints.last_save_model_only = False
    checkpoints.exclude_from_loading = ["dataloader"]  # the checkpoint may be another site's
    island.train(config)
