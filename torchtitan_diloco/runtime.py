"""The one source of time and threads for the code that synchronizes islands.

``time``, ``threading`` and ``futures`` forward to the standard library. A simulator replaces them here, so that no module
can stay on the real clock unnoticed.
"""

import concurrent.futures
import threading as real_threading
import time as real_time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

__all__ = ["futures", "replaced", "threading", "time"]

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
