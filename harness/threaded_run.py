"""A real hub and production islands in threads of one process, with inner steps supplied by the caller."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from harness.sites import setup_of
from torchtitan_diloco.config.schema.diloco import (
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.exchange import make_transport
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.semi_sync import make_method


@contextmanager
def serving(folder: Path | None, port: int = 0, lease_s: float = 20.0, **options: Any) -> Iterator[HubServer]:
    server = HubServer("127.0.0.1", port, "run", Timeouts(lease_s), folder, **options)
    thread = server.in_thread()
    try:
        yield server
    finally:
        server.stop()
        thread.join()


class ThreadIsland:
    """``train(step)`` makes an inner step and returns its tokens. ``times`` holds each step's start and end."""

    def __init__(
        self,
        config: SemiSyncConfig,
        steps: int,
        island: int,
        replica: Replica,
        train: Callable[[int], int],
        transport: TransportConfig,
        folder: Path | None = None,
        pace_s: float = 0.0,
        **more: Any,
    ) -> None:
        connect = partial(make_transport, IslandConfig(id=island), LighthouseConfig(), transport)
        self.setup = setup_of(config, steps, island, replica, folder, make_transport=connect, **more)
        self.method = make_method(self.setup)
        self.train, self.pace_s, self.step = train, pace_s, 0
        self.times: list[tuple[float, float]] = []

    def join(self) -> None:
        self.step = self.method.join(self.step)

    def run(self, until: Callable[[], object] = lambda: False) -> None:
        """Train until the condition holds or the run ends."""
        while self.step < self.setup.steps and not until():
            self.method.inner_step(self.step + 1, self._step)

    def _step(self, step: int) -> None:
        began, tokens = time.monotonic(), self.train(step)
        time.sleep(max(0.0, began + self.pace_s - time.monotonic()))
        self.times.append((began, time.monotonic()))
        self.step = self.setup.trace.step = self.method.after_inner_step(step, tokens)

    def close(self) -> None:
        self.method.leave("done")
        self.setup.trace.close()
        if self.setup.ledger:
            self.setup.ledger.close()
