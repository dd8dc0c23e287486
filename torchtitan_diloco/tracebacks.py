"""Keep handled exceptions from holding transfer buffers while the garbage collector is off."""

from typing import TypeVar

from torchtitan_diloco.errors import causes

E = TypeVar("E", bound=BaseException)


def drop_tracebacks(error: E) -> E:
    """Remove the tracebacks of an expected error and of its causes, and return the error.

    An exception stored in a future or a local variable forms a reference cycle with its traceback. The cycle keeps the
    variables of every calling frame alive, and TorchTitan disables automatic garbage collection.
    """
    for cause in causes(error):
        cause.__traceback__ = None
    return error
