"""The driver releases pinned memory while it is still mapped."""

from contextlib import nullcontext
from types import SimpleNamespace

import psutil
import torch

from torchtitan_diloco.island import pinned
from torchtitan_diloco.outer.kernels import buffer_pool


def is_mapped(address):
    ranges = (each.addr.split("-") for each in psutil.Process().memory_maps(grouped=False))
    return any(int(begin, 16) <= address < int(end, 16) for begin, end in ranges)


def test_a_block_is_unregistered_before_it_is_unmapped(monkeypatch):
    was_mapped = []
    runtime = SimpleNamespace(
        cudaHostRegister=lambda *_: 0,
        cudaHostUnregister=lambda address: was_mapped.append(is_mapped(address)),
    )
    module = SimpleNamespace(cudart=lambda: runtime, check_error=lambda code: None)
    monkeypatch.setattr(torch, "get_device_module", lambda kind: module)
    monkeypatch.setattr(torch.accelerator, "device_index", nullcontext)
    flat = pinned.empty(buffer_pool.GRAIN, torch.device("cuda", 0))
    buffer_pool.release()
    assert was_mapped == []
    del flat
    buffer_pool.release()
    assert was_mapped == [True]
