"""Wait for external events on all ranks together, so that no rank times out in a collective."""

import logging
from collections.abc import Callable
from typing import Any, TypeVar

from torchtitan_diloco.exchange.transport import Waiting
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

T = TypeVar("T")

REPORT_S = 5.0  # interval between reports of a long wait


def wait_for(
    group: IslandGroup,
    trace: Trace,
    drain: DrainFlag,
    poll: Callable[[], T | None],
    *,
    waiting: Callable[[], Waiting | None],
    on_drain: Callable[[], None],
) -> T:
    """Poll on the gateway until there is a value, and broadcast it.

    This is a collective: the training thread of every rank must call it.

    Args:
        group: The island's ranks.
        trace: Gets a `waiting` event every ``REPORT_S`` seconds.
        drain: This rank's request to stop. It does not end the wait; ``on_drain`` must make ``poll`` do that. The failure
            of an essential thread on the gateway does.
        poll: Called on the gateway. Must block for less than a second and return a small value. Its exceptions are raised on
            every rank.
        waiting: Called on the gateway to describe the wait.
        on_drain: Called once on the gateway when any rank starts to drain.
    """
    reported = time.monotonic()
    draining = False
    while True:
        message: tuple[str, Any] | None = None
        if group.is_gateway:
            try:
                drain.raise_failure()
                value = poll()
                message = ("more", None) if value is None else ("done", value)
            except Exception as error:  # noqa: BLE001 - every rank must learn of it, or the others wait for ever
                message = ("error", error)
        kind, value = group.broadcast(message)
        if kind == "done":
            return value  # type: ignore[no-any-return]
        if kind == "error":
            raise value
        # A signal may reach only one rank. All ranks agree on ``draining``, so they skip this collective together.
        if not draining and group.any(drain.is_set()):
            draining = True
            if group.is_gateway:
                on_drain()
        if group.is_gateway and time.monotonic() - reported >= REPORT_S:
            reported = time.monotonic()
            state = waiting()
            if state is not None:
                report(trace, state)


def report(trace: Trace, waiting: Waiting) -> None:
    """Trace and log what the island is waiting for."""
    fields = {"for": waiting.target, "since": waiting.since, "why": waiting.why}
    trace.event("waiting", **fields, brief=waiting.brief or waiting.why, is_download=waiting.is_download)
    logger.info("waiting (%.0f s so far) for %s", time.time() - waiting.since, waiting)
