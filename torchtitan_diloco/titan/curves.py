"""TensorBoard logging with one folder for all incarnations of an island and one value per step."""

import logging
from contextlib import suppress

from tensorboard.compat.proto.event_pb2 import Event, SessionLog
from torch.utils.tensorboard import SummaryWriter

from torchtitan_diloco.titan.api import metrics as upstream

logger = logging.getLogger(__name__)


class Curves(upstream.TensorBoardLogger):
    """Steps that are trained again, after a restart or a heal, replace what was logged for them before."""

    def __init__(self, folder: str, tag: str | None = None) -> None:
        self.folder, self.tag = folder, tag
        self.writer: SummaryWriter | None = None  # type: ignore[assignment]
        self.first: int | None = None
        """The next write tells readers to drop all values from this step on."""
        self._latest: dict[str, int] = {}  # by metric, the last step that this process has written

    def begin_step(self, step: int) -> None:
        """``step`` is about to be trained, so any values from it on are stale."""
        if not self._latest or step <= max(self._latest.values()):
            self.first = step if self.first is None else min(self.first, step)

    def log(self, metrics: dict[str, object], step: int) -> None:
        self.begin_step(step + 1 if self._latest else step)
        try:
            if self.writer is None:
                self.writer = SummaryWriter(self.folder, max_queue=1000)
            if self.first is not None:
                # What purge_step writes, but without a new file: files of the same second may be read out of order.
                purge = Event(step=self.first, session_log=SessionLog(status=SessionLog.START))
                self.writer._get_file_writer().add_event(purge)
                self._latest = {name: min(last, self.first - 1) for name, last in self._latest.items()}
                self.first = None
            # A heal may return to a step that has been validated already.
            new = {name: value for name, value in metrics.items() if self._latest.get(name, -1) < step}
            for name, value in new.items():
                self.writer.add_scalar(name if self.tag is None else f"{self.tag}/{name}", value, step)
            self._latest |= dict.fromkeys(new, step)
        except OSError as error:
            logger.warning("%s cannot be written (%s); the curves have a gap", self.folder, error.strerror)
            self.writer = None

    def close(self) -> None:
        if self.writer is not None:
            with suppress(OSError):  # already reported
                super().close()
