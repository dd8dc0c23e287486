"""Pass the failures of a rank's threads to its training loop and to the island's events."""

from collections.abc import Iterator
from contextlib import contextmanager

from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.util.runtime import ThreadFailure, describe_failure, failures, watching_threads


@contextmanager
def threads_watched(drain: DrainFlag, trace: Trace) -> Iterator[None]:
    """Within this context, an essential thread's failure ends training, and that of any other thread raises an alert.

    Failures from before the context count too, because the trainer's constructor starts threads.
    """

    def on_failure(failure: ThreadFailure) -> None:
        error = failure.error
        if failure.is_essential:
            drain.failure = drain.failure or _as_exception(error)
        else:
            trace.alert("thread", f"{describe_failure(error)}; training continues without it; see the log")

    with watching_threads(on_failure):
        for failure in list(failures.values()):
            on_failure(failure)
        yield


def _as_exception(error: BaseException) -> Exception:
    """Wrap an error such as SystemExit, which would end the process without a report."""
    if isinstance(error, Exception):
        return error
    wrapped = RuntimeError(repr(error))
    vars(wrapped).update(vars(error))  # the thread's name
    wrapped.__cause__ = error
    return wrapped
