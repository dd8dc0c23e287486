"""Keep handled exceptions from holding transfer buffers while the garbage collector is off."""

from typing import TypeVar

E = TypeVar("E", bound=BaseException)


def drop_tracebacks(error: E) -> E:
    """Remove the tracebacks of an expected error and of its causes, and return the error.

    An exception stored in a future or a local variable forms a reference cycle with its traceback. The cycle keeps the
    variables of every calling frame alive, and TorchTitan disables automatic garbage collection.
    """
    pending: list[BaseException | None] = [error]
    seen: set[int] = set()
    while pending:
        current = pending.pop()
        if current is not None and id(current) not in seen:
            seen.add(id(current))
            current.__traceback__ = None
            pending += [current.__cause__, current.__context__]
    return error
