"""An island's heartbeats to TorchFT's Lighthouse, and what they show about its reachability."""

import logging
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING

from torchtitan_diloco.errors import Unanswered
from torchtitan_diloco.util.runtime import threading, time
from torchtitan_diloco.util.versions import torchft_import_failure

if TYPE_CHECKING:
    from torchft.coordination import LighthouseClient

logger = logging.getLogger(__name__)

CONNECT_S = 2.0  # one try to reach the Lighthouse


class LighthouseLink:
    """Sends the heartbeats of one replica, and marks. Only the thread in `send_heartbeats` changes the attributes.

    Args:
        timeout_s: The silence after which the Lighthouse drops a replica.
        on_return: Called with the outage duration when the Lighthouse recovers.

    Attributes:
        lost_since: Epoch seconds since which heartbeats have failed, or None.
        outages: Counts the times at which the Lighthouse has answered again after a failure.
        lapses: Counts the times at which the island has been offline.
    """

    def __init__(
        self,
        address: str,
        replica_id: str,
        *,
        interval_s: float,
        timeout_s: float,
        on_return: Callable[[float], None],
    ) -> None:
        try:
            from torchft.coordination import LighthouseClient
        except ImportError as error:
            raise torchft_import_failure("transport.kind = gloo", error) from error
        self._client_class = LighthouseClient
        self.address = address
        self.replica_id = replica_id
        self.interval_s = interval_s
        self._timeout_s = timeout_s
        self._on_return = on_return
        self._answered_at = time.monotonic()  # of the latest heartbeat
        self._mark_client: LighthouseClient | None = None
        self.lost_since: float | None = None
        self.outages = 0
        self.lapses = 0

    def connect(self) -> "LighthouseClient":
        return self._client_class(self.address, connect_timeout=timedelta(seconds=CONNECT_S))

    def open(self, patience_s: float, check: Callable[[], None]) -> None:
        """Wait until the Lighthouse answers, and then call ``check``. Raises Unanswered after ``patience_s``."""
        deadline = time.monotonic() + patience_s
        while True:
            try:
                send_heartbeat(self.connect(), self.replica_id)
                break
            except Exception as error:  # TorchFT's errors have many types
                if time.monotonic() > deadline:
                    raise Unanswered(
                        f"lighthouse.address = {self.address}: no Lighthouse answers there within {patience_s:g} s; "
                        "start one with `torchtitan-diloco lighthouse` or correct the address"
                    ) from error
                time.sleep(0.5)
        check()
        self._answered_at = time.monotonic()

    @property
    def is_offline(self) -> bool:
        """Whether the Lighthouse has had no heartbeat for so long that peers may have evicted this island."""
        return time.monotonic() - self._answered_at >= self._timeout_s

    def mark(self, replica_id: str) -> bool:
        """Leave a mark at the Lighthouse, and return whether it has arrived."""
        with suppress(Exception):  # TorchFT's errors have many types
            self._mark_client = self._mark_client or self.connect()  # TorchFT logs every new client
            send_heartbeat(self._mark_client, replica_id)
            return True
        self._mark_client = None
        return False

    def send_heartbeats(
        self,
        stop: threading.Event,
        awake: Callable[[], bool],
        after_each: Callable[["LighthouseClient"], None],
    ) -> None:
        """Send heartbeats while the island is ``awake``, until ``stop``. An error of ``after_each`` counts as an outage."""
        client = None
        while not stop.wait(self.interval_s):
            if not awake():
                continue
            try:
                client = client or self.connect()
                send_heartbeat(client, self.replica_id)
                after_each(client)
            except Exception as error:  # noqa: BLE001 - TorchFT's errors have many types
                client = None
                if self.lost_since is None:
                    self.lost_since = time.time()
                    logger.warning("the Lighthouse at %s does not answer: %s", self.address, error)
            else:
                self._note_answer()

    def _note_answer(self) -> None:
        self.lapses += self.is_offline  # before the next line ends that state
        self._answered_at = time.monotonic()
        if self.lost_since is not None:
            seconds = time.time() - self.lost_since
            self.outages += 1
            logger.info("the Lighthouse at %s answers again, after %.1f s", self.address, seconds)
            self._on_return(seconds)
            self.lost_since = None


def send_heartbeat(client: "LighthouseClient", replica_id: str) -> None:
    client.heartbeat(replica_id, timeout=timedelta(seconds=CONNECT_S))
