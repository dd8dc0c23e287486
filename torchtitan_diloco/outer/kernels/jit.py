"""Arithmetic on CPUs that numba makes machine code of (``loops``): the bits of torch's, in one pass over the values.

Importing numba takes a moment and 100 MB, and compiling a second or two where nobody has done it before. So a thread does it,
from the first codec on that is faster by it, and torch works until then; also where numba cannot be had.
"""

import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from types import ModuleType

import torch

logger = logging.getLogger(__name__)

MOST_THREADS = 2
"""Of torch, with which the loops are known to be faster: they are one thread's, and torch shares values out among its own."""

Loop = Callable[..., None]

_wanted: dict[str, "Future[Loop | None]"] = {}
_maker = ThreadPoolExecutor(1, "loops")  # it has no thread before it has work


def want(name: str) -> "Future[Loop | None]":
    """A function of ``loops``; None where it cannot be had. It is in the making from the first call on."""
    if name not in _wanted:
        _wanted[name] = _maker.submit(_make, name)
    return _wanted[name]


def ready(name: str) -> Loop | None:
    """A function of ``loops`` that somebody wants, once it is there, where it is the faster way."""
    future = _wanted.get(name)
    return future.result() if future and future.done() and torch.get_num_threads() <= MOST_THREADS else None


def warm_up() -> None:
    """Wait until everything that is wanted is as fast as it gets. Returns at once where nothing is."""
    for loop in list(_wanted.values()):
        loop.result()


def _make(name: str) -> Loop | None:
    try:
        from torchtitan_diloco.outer.kernels import numba_ops

        return compile_loop(numba_ops, name)
    except Exception as error:  # whatever it is, torch does the same
        known = any(future.done() and future.result() is None for future in list(_wanted.values()))
        level = logging.DEBUG if known else logging.INFO
        logger.log(level, "torch encodes and merges, as numba cannot be used: %r", error)
        logger.debug("%s", name, exc_info=True)
        return None


def compile_loop(module: ModuleType, name: str, cached: bool = True) -> Loop:
    """A function of ``loops``. cached: on disk, beside the module or else in the user's cache."""
    import numba
    from llvmlite import binding
    from numba import types

    # For somebody's debugging; interpreted, the loops would take minutes.
    if vars(numba.config).get("DISABLE_JIT"):
        raise RuntimeError("NUMBA_DISABLE_JIT is set")
    # Not aligned: a wire's sections, and numbers in somebody's buffer, may lie at any byte.
    numbers, octets = (types.Array(kind, 1, "C", aligned=False) for kind in (types.float32, types.uint8))
    count, flag, real = types.int64, types.boolean, types.float64
    arguments = {
        "encode": (numbers, octets, octets, count, flag, count, count),
        "decode": (octets, octets, real, numbers, count, flag),
        "step": (numbers, numbers, numbers, numbers, real, real, flag),
    }[name.partition("_")[0]]
    # By numpy's rules a division by zero raises nothing.
    make = partial(numba.njit, types.void(*arguments), nogil=True, error_model="numpy")
    function: Loop = getattr(module, name)
    if cached:
        # Files of its own for each kind of CPU: numba's index of a file can mix them up when two write it at once.
        function.__qualname__ = f"{name}-{binding.get_host_cpu_name()}"
        try:
            return make(cache=True)(function)
        except Exception:  # no folder can be written, the disk is full, a file is damaged
            logger.debug("%s is compiled for this process alone", name, exc_info=True)
    return make()(function)
