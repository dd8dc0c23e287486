"""The one source of threads for the package, and of time for the code that synchronizes islands.

``time``, ``threading`` and ``futures`` forward to the standard library. A simulator replaces them here, so that no module
can stay on the real clock unnoticed.

No thread may die in silence, so ``start_thread`` requires a handler for its exception. There are three usual choices:

- ``in_background`` if the caller waits for a result. The future raises the exception.
- ``end_training`` if an island would otherwise wait forever.
- ``report_only`` if training can continue without the thread.

``follow`` does the same for an executor's future or an asyncio task that nobody waits for.
"""

import concurrent.futures
import logging
import threading as real_threading
import time as real_time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

__all__ = [
    "OnFailure", "ThreadFailure", "describe_failure", "end_training", "end_training_unless", "failures", "follow", "futures",
    "in_background", "replaced", "report_only", "start_thread", "threading", "time", "watching_threads",
]  # fmt: skip

logger = logging.getLogger(__name__)

OnFailure = Callable[[BaseException], object]

_modules: dict[str, Any] = {"time": real_time, "threading": real_threading, "futures": concurrent.futures}


class _Module:
    """Forwards to the current module of a name."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> Any:
        return getattr(_modules[self._name], attribute)


class _Time(_Module):
    """Looks the clock up at each call, because default arguments bind these functions at import."""

    def monotonic(self) -> float:
        return _modules["time"].monotonic()

    def time(self) -> float:
        return _modules["time"].time()


if TYPE_CHECKING:
    import threading
    import time
    from concurrent import futures
else:
    time = _Time("time")
    threading = _Module("threading")
    futures = _Module("futures")


@contextmanager
def replaced(**modules: Any) -> Iterator[None]:
    """Use stand-ins for ``time``, ``threading`` or ``futures`` in the whole process."""
    before = dict(_modules)
    _modules.update(modules)
    try:
        yield
    finally:
        _modules.update(before)


@dataclass(frozen=True, slots=True)
class ThreadFailure:
    """An unexpected exception that has ended a thread. ``is_essential`` means that training cannot continue without it."""

    error: BaseException
    is_essential: bool


failures: dict[str, ThreadFailure] = {}
"""This process's latest failure of each thread, by name, for a watcher that starts late."""
_watchers: list[Callable[[ThreadFailure], None]] = []
_NAME = "failed_thread"  # an attribute of the exception, which keeps it on its way to other threads and ranks


def start_thread(
    name: str, call: Callable[..., object], *arguments: Any, on_failure: OnFailure
) -> real_threading.Thread:
    """Run ``call`` in a thread that does not keep the process alive. If it raises, that thread calls ``on_failure``."""

    def run() -> None:
        try:
            call(*arguments)
        except BaseException as error:  # noqa: BLE001 - includes SystemExit, and a panic in TorchFT's Rust code
            vars(error).setdefault(_NAME, name)
            on_failure(error)

    thread = threading.Thread(target=run, daemon=True, name=name)
    thread.start()
    return thread


def in_background[T](
    call: Callable[..., T], *arguments: Any, name: str = ""
) -> "concurrent.futures.Future[T]":
    """Run a blocking call in a thread. Unlike an executor's thread, one that waits for a dead peer cannot block the exit."""
    future: concurrent.futures.Future[T] = concurrent.futures.Future()

    def run() -> None:
        future.set_result(call(*arguments))

    start_thread(name or call.__name__, run, on_failure=future.set_exception)
    return future


def follow[T](name: str, future: T, *, on_failure: OnFailure) -> T:
    """Call ``on_failure`` if an executor's future or an asyncio task ends with an exception. Return ``future``."""

    def check(done: Any) -> None:
        if not done.cancelled() and (error := done.exception()) is not None:
            vars(error).setdefault(_NAME, name)
            on_failure(error)

    future.add_done_callback(check)  # type: ignore[attr-defined]  # the two kinds share no base class
    return future


def report_only(error: BaseException) -> None:
    """Log a thread's failure, and raise an alert in the process's island or hub. The process continues."""
    _announce(ThreadFailure(error, is_essential=False))


def end_training(error: BaseException) -> None:
    """Log a thread's failure, and make the process's island raise it in its current wait or before its next step."""
    _announce(ThreadFailure(error, is_essential=True))


def end_training_unless(is_closed: Callable[[], bool]) -> OnFailure:
    """Return ``end_training`` for a thread whose owner can be closed, which may break the thread's last request."""

    def on_failure(error: BaseException) -> None:
        if is_closed():
            logger.debug("after its owner was closed, %s", describe_failure(error))
        else:
            end_training(error)

    return on_failure


def describe_failure(error: BaseException) -> str:
    """Name the thread that ``error`` has ended, and the error. Return "" if it did not come from such a thread."""
    name = vars(error).get(_NAME)
    return f'thread "{name}" has failed ({type(error).__name__}: {error})' if name else ""


@contextmanager
def watching_threads(watcher: Callable[[ThreadFailure], None]) -> Iterator[None]:
    """Have each thread that fails during this context call ``watcher``."""
    _watchers.append(watcher)
    try:
        yield
    finally:
        _watchers.remove(watcher)


def _announce(failure: ThreadFailure) -> None:
    for watcher in _watchers.copy():
        watcher(failure)
    failures[vars(failure.error).get(_NAME, "")] = failure
    logger.error("%s", describe_failure(failure.error), exc_info=failure.error)
