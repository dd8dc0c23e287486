"""Compile ``numba_ops``, ``numba_sums`` and ``numba_hash``: single-pass CPU kernels that match torch bit for bit.

Importing numba takes 100 MB, and uncached compilation a second or two. A background thread does both when a codec first needs
them. Torch is used until then, or if numba is unavailable.
"""

import logging
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any

logger = logging.getLogger(__name__)


LARGE = 16_000_000
"""Fragment size in elements (64 MB of float32) from which the outer step justifies numba's cost of a second and 100 MB."""

Loop = Callable[..., Any]
MODULES = {
    "sum": "numba_sums",
    "hash": "numba_hash",
    "chain": "numba_hash",
}  # by the first word of a kernel's name

_wanted: dict[str, "Future[Loop | None]"] = {}
_maker = ThreadPoolExecutor(1, "loops")  # the thread starts on first use


def want(name: str) -> "Future[Loop | None]":
    """Start compiling a kernel on the first call. The result is None if compilation fails."""
    if name not in _wanted:
        _wanted[name] = _maker.submit(_make, name)
    return _wanted[name]


def want_outer_step(sizes: Iterable[int]) -> None:
    """Start compiling the outer step and the sum of float32 deltas if any of these fragment sizes is large."""
    if max(sizes, default=0) >= LARGE:
        want("step_sgd")
        want("sum_fp32")


def ready(name: str) -> Loop | None:
    """Return a requested kernel if it is compiled."""
    future = _wanted.get(name)
    return future.result() if future and future.done() else None


def warm_up() -> None:
    """Wait for all requested compilations, if any."""
    for loop in list(_wanted.values()):
        loop.result()


def _make(name: str) -> Loop | None:
    try:
        module = MODULES.get(name.partition("_")[0], "numba_ops")
        return compile_loop(import_module(f"{__package__}.{module}"), name)
    except Exception as error:  # torch computes the same result
        known = any(future.done() and future.result() is None for future in list(_wanted.values()))
        level = logging.DEBUG if known else logging.INFO
        logger.log(level, "encoding and merging with torch, because numba cannot be used: %r", error)
        logger.debug("%s", name, exc_info=True)
        return None


def compile_loop(module: ModuleType, name: str, cached: bool = True) -> Loop:
    """Compile a function of ``module``. If ``cached``, store it beside the module or in the user's cache."""
    import numba
    from llvmlite import binding
    from numba import types

    # The JIT may be disabled for debugging; interpreted kernels would take minutes.
    if vars(numba.config).get("DISABLE_JIT"):
        raise RuntimeError("NUMBA_DISABLE_JIT is set")
    # Payload sections and external buffers may be unaligned.
    numbers, octets = (types.Array(kind, 1, "C", aligned=False) for kind in (types.float32, types.uint8))
    count, flag, real = types.int64, types.boolean, types.float64
    pair = types.UniTuple(real, 2)  # type: ignore[no-untyped-call]
    words = types.uint64[::1]
    signature = {
        "encode": types.void(numbers, octets, octets, count, flag, count, count),
        "decode": types.void(octets, octets, real, numbers, count, flag),
        "sum": types.void(words, real[::1], count, count, count, flag),
        "step": pair(numbers, numbers, numbers, numbers, real, real, flag),
        "hash": types.void(octets, words, words),
        "chain": types.void(words, words, words),
    }[name.partition("_")[0]]
    # By numpy's rules a division by zero raises nothing.
    make = partial(numba.njit, signature, nogil=True, error_model="numpy")
    function: Loop = getattr(module, name)
    if cached:
        # Use separate cache files per CPU type: concurrent writers can mix up the entries of numba's index.
        function.__qualname__ = f"{name}-{binding.get_host_cpu_name()}"
        try:
            return make(cache=True)(function)
        except Exception:  # unwritable cache, full disk or corrupt file
            logger.debug("%s is compiled for this process alone", name, exc_info=True)
    return make()(function)
