"""Compiled kernels match torch, and fall back to torch when unavailable."""

import logging
import sys
import tracemalloc

import numba
import pytest
import torch

from tests.helpers.codec_forms import by_loops, by_torch
from tests.helpers.codecs import gaussian
from torchtitan_diloco.outer.codec import make_codec
from torchtitan_diloco.outer.codec.registry import Rounding
from torchtitan_diloco.outer.kernels import jit
from torchtitan_diloco.outer.kernels.jit import warm_up

NUMEL = 20_001
WIRES = ["int8", "int4", "fp4_e3m0"]


def through(wire: str, values: torch.Tensor, rounding: Rounding = "nearest") -> tuple[bytes, bytes]:
    """The encoding, and the bits of what it decodes to."""
    plan = make_codec(wire, rounding=rounding).prepare(len(values))
    buffer, out = torch.empty(plan.nbytes, dtype=torch.uint8), torch.empty(len(values))
    plan.encode(values, buffer, seed=1)
    plan.decode(buffer, out)
    return buffer.numpy().tobytes(), out.numpy().tobytes()


@pytest.mark.parametrize("wire", WIRES)
@pytest.mark.parametrize("rounding", ["nearest", "stochastic"])
def test_what_is_not_finite_is_marked_by_the_same_bytes(wire, rounding, monkeypatch):
    values = gaussian(1024)
    values[[5, 300, 301, 700]] = torch.tensor([torch.nan, torch.inf, -0.0, -torch.inf])

    def with_one_nan():
        """PyTorch's scalar and vector casts to bfloat16 give different NaNs, and the format accepts any."""
        payload, decoded = through(wire, values, rounding)
        numbers = torch.frombuffer(bytearray(decoded), dtype=torch.float32)
        numbers[numbers.isnan()] = torch.nan
        return payload.replace(b"\xc0\x7f", b"\xff\xff"), numbers.numpy().tobytes()

    by_torch(monkeypatch)
    expected = with_one_nan()
    by_loops(monkeypatch)
    assert with_one_nan() == expected


@pytest.mark.parametrize("wire", [*WIRES, "fp32"])
@pytest.mark.parametrize("numel", [64, 4096, 3 * 4096 + 64])
def test_the_norms_of_rda_have_the_same_bits(wire, numel, monkeypatch):
    def square():
        plan = make_codec(wire).prepare(numel)
        buffers = [torch.empty(plan.nbytes, dtype=torch.uint8) for _ in range(2)]
        for seed, buffer in enumerate(buffers):
            plan.encode(gaussian(numel, seed), buffer)
        return plan.square_tile(slice(0, numel), buffers, [0.3, 0.7])

    by_torch(monkeypatch)
    expected = square()
    by_loops(monkeypatch)
    assert square() == expected > 0


@pytest.mark.parametrize("wire", WIRES)
def test_numbers_may_lie_at_any_byte(wire, monkeypatch):
    by_loops(monkeypatch)
    values = gaussian(1000)
    memory = bytearray(b"\0" + values.numpy().tobytes())
    odd = torch.frombuffer(memory, dtype=torch.float32, offset=1)
    assert through(wire, odd) == through(wire, values)


@pytest.mark.parametrize("wire", WIRES)
def test_loops_take_no_memory(wire, monkeypatch):
    by_loops(monkeypatch)
    plan = make_codec(wire).prepare(NUMEL)
    buffer, out, values = torch.empty(plan.nbytes, dtype=torch.uint8), torch.empty(NUMEL), gaussian(NUMEL)
    tracemalloc.start()  # NumPy tells it of every array's data
    try:
        plan.encode(values, buffer)
        plan.decode(buffer, out)
        plan.decode_add(buffer, 0.5, out)
        assert tracemalloc.get_traced_memory()[1] < NUMEL // 2
    finally:
        tracemalloc.stop()


@pytest.fixture
def anew(monkeypatch):
    """As in a process that has encoded nothing yet."""
    monkeypatch.setattr(jit, "_wanted", {})
    monkeypatch.delitem(sys.modules, "torchtitan_diloco.outer.kernels.numba_ops", raising=False)
    monkeypatch.delattr("torchtitan_diloco.outer.kernels.numba_ops", raising=False)


@pytest.mark.usefixtures("anew")
@pytest.mark.parametrize("wire", WIRES)
def test_without_numba_torch_does_it_and_reports_it(wire, monkeypatch, caplog):
    expected = through(wire, gaussian(NUMEL))
    warm_up()
    assert through(wire, gaussian(NUMEL)) == expected
    monkeypatch.setattr(jit, "_wanted", {})
    monkeypatch.delitem(sys.modules, "torchtitan_diloco.outer.kernels.numba_ops")
    monkeypatch.delattr("torchtitan_diloco.outer.kernels.numba_ops")
    monkeypatch.setitem(sys.modules, "numba", None)
    with caplog.at_level(logging.INFO):
        make_codec(wire).prepare(NUMEL)
        warm_up()
        assert through(wire, gaussian(NUMEL)) == expected
    assert [r.levelname for r in caplog.records] == ["INFO"] and "numba" in caplog.text


@pytest.mark.ci
@pytest.mark.usefixtures("anew")
def test_where_nothing_can_be_written_loops_are_compiled_for_the_process(monkeypatch):
    """As numba does it: it raises where it finds no folder for its files."""
    monkeypatch.setattr(numba.core.caching.CacheImpl, "_locator_classes", [])
    assert jit.want("encode_int8").result() is not None and jit.want("sum_int4").result() is not None


def test_a_process_that_encodes_nothing_asks_for_no_loops(monkeypatch):
    monkeypatch.setattr(jit, "_wanted", {})
    make_codec("fp32").prepare(NUMEL)
    make_codec("int8")
    warm_up()
    assert jit._wanted == {}
