"""Pin a test to the torch or compiled kernels. By default, torch is used until compilation finishes."""

import functools
import inspect
import types
from collections.abc import Mapping
from concurrent.futures import Future

import pytest

from tests.helpers.mutations import Fault
from torchtitan_diloco.outer.kernels import jit, numba_ops, numba_sums
from torchtitan_diloco.outer.kernels.jit import Loop

LOOPS = (
    "step_sgd",
    "sum_fp32",
    *(f"{job}_{wire}" for job in ("encode", "decode", "sum") for wire in ("int8", "int4", "fp4")),
)


def _give(made_loops: Mapping[str, Loop | None], monkeypatch: pytest.MonkeyPatch) -> None:
    futures: dict[str, Future[Loop | None]] = {name: Future() for name in made_loops}
    for name, future in futures.items():
        future.set_result(made_loops[name])
    monkeypatch.setattr(jit, "_wanted", futures)


def by_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make new plans use the torch kernels."""
    _give(dict.fromkeys(LOOPS), monkeypatch)


@functools.cache
def made(name: str) -> Loop:
    return jit.compile_loop(numba_sums if name.startswith("sum_") else numba_ops, name)


def by_loops(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make new plans use the compiled kernels from the first value."""
    _give({name: made(name) for name in LOOPS}, monkeypatch)


def plant_in_loops(fault: Fault[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Make new plans use compiled kernels that contain the mutation."""
    source = inspect.getsource(fault.module)
    assert source.count(fault.place) == 1, f"the loops have {fault.place!r} {source.count(fault.place)} times"
    changed = types.ModuleType("planted")
    exec(compile(source.replace(fault.place, fault.instead), "planted", "exec"), changed.__dict__)
    wire = next((wire for wire in ("fp4", "int4") if wire in fault.case), "int8")
    name = {"sums": "decode_int8", "outer step": "step_sgd"}.get(fault.case, f"encode_{wire}")
    name = f"sum_{wire}" if fault.module is numba_sums else name
    faulty = jit.compile_loop(changed, name, cached=False)
    _give({each: made(each) for each in LOOPS} | {name: faulty}, monkeypatch)
