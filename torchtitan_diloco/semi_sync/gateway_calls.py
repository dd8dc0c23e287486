"""Give all ranks the results of calls that only the gateway can make."""

from collections.abc import Callable
from typing import Generic, TypeVar

from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.session import Session
from torchtitan_diloco.semi_sync.waiting import wait_for

G = TypeVar("G")
T = TypeVar("T")


class GatewayCalls(Generic[G]):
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

    def ask(self, call: Callable[[G], T]) -> T:
        """Return the small result of ``call``, which must not block, on all ranks."""
        result: T = self._setup.group.broadcast(self._call(call))
        return result

    def start_and_wait(self, start: Callable[[G], Callable[[], T | None]]) -> T:
        """Start a join or heal in the background, and ``wait`` with the function that ``start`` returns."""
        return self.wait(self._call(start))

    def wait(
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

    def _call(self, call: Callable[[G], T]) -> T | None:
        return call(self._target) if self._target else None
