"""Move tensors that only a state transfer needs from memory to temporary files."""

import logging
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Protocol

import torch

from torchtitan_diloco.hub.storage.store import report_failed_write
from torchtitan_diloco.util.runtime import follow

logger = logging.getLogger(__name__)


class Holder(Protocol):
    data: torch.Tensor


class Offloader:
    """Replaces the tensors of holders with ``offload(tensor)`` in a thread, without keeping the holders alive."""

    def __init__(self, offload: Callable[[torch.Tensor], torch.Tensor]) -> None:
        self._offload = offload
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="offload")
        self._started: weakref.WeakKeyDictionary[Holder, Future[None]] = weakref.WeakKeyDictionary()

    def start(self, holder: Holder) -> None:
        """Idempotent."""
        if holder not in self._started:
            moved = self._thread.submit(self._move, weakref.ref(holder))
            self._started[holder] = follow("offload", moved, on_failure=report_failed_write)

    def is_done(self, holder: Holder) -> bool:
        """Whether the attempt has ended. After a failure the tensor stays in memory."""
        return holder in self._started and self._started[holder].done()

    def _move(self, reference: Callable[[], Holder | None]) -> None:
        if (holder := reference()) is not None:
            try:
                holder.data = self._offload(holder.data)
            except OSError as error:
                logger.warning("%d bytes of a state transfer stay in memory: %s", holder.data.nbytes, error)
