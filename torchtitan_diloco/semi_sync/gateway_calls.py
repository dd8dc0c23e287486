"""Give all ranks the results of calls that only the gateway can make."""

import logging
from collections.abc import Callable
from typing import cast

from torchtitan_diloco.exchange.transport import Waiting
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag, Phase
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.session import Session
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)


REPORT_S = 5.0  # interval between reports of a long wait


def wait_for[T](
    group: IslandGroup,
    trace: Trace,
    drain: DrainFlag,
    poll: Callable[[], T | None],
    *,
    waiting: Callable[[], Waiting | None],
    on_drain: Callable[[], None],
) -> T:
    """Poll on the gateway until there is a value, and broadcast it.

    This is a collective: the training thread of every rank must call it. The ranks wait together, so that none times out
    in another collective.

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
        message: tuple[str, T | Exception | None] | None = None
        if group.is_gateway:
            try:
                drain.raise_failure()
                value = poll()
                message = ("more", None) if value is None else ("done", value)
            except Exception as error:  # noqa: BLE001 - every rank must learn of it, or the others wait for ever
                message = ("error", error)
        kind, value = group.broadcast(message)
        if kind == "done":
            return cast(T, value)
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
                report_waiting(trace, state)


def report_waiting(trace: Trace, waiting: Waiting) -> None:
    """Trace and log what the island is waiting for."""
    fields = {"for": waiting.target, "since": waiting.since, "why": waiting.why}
    trace.event("waiting", **fields, brief=waiting.brief or waiting.why, is_download=waiting.is_download)
    logger.info("waiting (%.0f s so far) for %s", time.time() - waiting.since, waiting)


class GatewayCalls[G]:
    """Calls one of the gateway's objects. Every method is a collective of the ranks' training threads.

    The functions that the methods take run on the gateway only, and must not start a collective themselves.

    Args:
        session, target: The gateway's session and the object to call. Both are None on the other ranks.
    """

    def __init__(self, setup: Setup, session: Session | None, target: G | None) -> None:
        self._setup = setup
        self._session = session
        self._target = target

    @property
    def target(self) -> G:
        """The object, for functions that run on the gateway."""
        assert self._target is not None
        return self._target

    @property
    def session(self) -> Session:
        """The session, for functions that run on the gateway."""
        assert self._session is not None
        return self._session

    def ask[T](self, call: Callable[[G], T]) -> T:
        """Return the small result of ``call``, which must not block, on all ranks."""
        result: T = self._setup.group.broadcast(self._call(call))
        return result

    def start_and_wait[T](self, start: Callable[[G], Callable[[], T | None]]) -> T:
        """Start a join or heal in the background, and ``wait`` with the function that ``start`` returns."""
        return self.wait(self._call(start))

    def wait[T](
        self,
        poll: Callable[[], T | None] | None,
        phase: Phase | Callable[[], Phase] = "membership wait",
        on_drain: Callable[[Session], None] = Session.stop_waiting,
    ) -> T:
        """Call ``poll`` until it has a result, and return that on all ranks. Its errors are raised on all ranks.

        Args:
            poll: Must block for less than a second.
            phase: What a request to stop reports as interrupted. Unlike the others, this function runs on any rank.
            on_drain: Called once if the island is asked to stop meanwhile.
        """
        setup = self._setup

        def poll_and_watch() -> T | None:
            assert poll is not None
            with self.session.during_wait(is_joining=phase == "membership wait"):
                return poll()

        with setup.drain.during(phase):
            return wait_for(
                setup.group,
                setup.trace,
                setup.drain,
                poll_and_watch,
                waiting=lambda: self.session.waiting(),
                on_drain=lambda: on_drain(self.session),
            )

    def _call[T](self, call: Callable[[G], T]) -> T | None:
        return call(self._target) if self._target else None
