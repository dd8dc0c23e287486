"""Register the device "sim" and its backend "simccl". PyTorch calls ``register`` at the end of its import."""

import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType, SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist

from tests.helpers import fork_server
from tests.simulator import substitutes

_ATEN = torch.library.Library("aten", "IMPL")


def register() -> None:
    """Create one device for each entry of CUDA_VISIBLE_DEVICES. Without any, the process stays on the CPU."""
    if not os.environ.get("CUDA_VISIBLE_DEVICES"):
        return
    torch.cuda.is_available = lambda: False  # the variable may name real GPUs too
    torch.utils.rename_privateuse1_backend("sim")
    import _simulator

    def count_devices() -> None:
        if "LOCAL_RANK" in os.environ:
            print(f"simulated devices: {os.environ['CUDA_VISIBLE_DEVICES']}", file=sys.stderr)
        _simulator.set_device_count(_device_count())

    count_devices()
    fork_server.AT_START.append(count_devices)
    torch._register_device_module("sim", _device_module(_simulator))
    torch.utils.generate_methods_for_privateuse1_backend()
    for key in ("Conjugate", "Negative"):  # resolving these bits would itself need a copy
        _ATEN.impl("_copy_from", torch.library.fallthrough_kernel, key)
    dist.Backend.register_backend("simccl", torch.sim.backend, devices=["sim"])
    dist.Backend.default_device_backend_map["sim"] = "simccl"
    substitutes.install()


def _device_count() -> int:
    return len(os.environ["CUDA_VISIBLE_DEVICES"].split(","))


@contextmanager
def _stream(stream: torch.Stream | None) -> Iterator[None]:
    before = torch.accelerator.current_stream()
    torch.accelerator.set_stream(stream or before)
    try:
        yield
    finally:
        torch.accelerator.set_stream(before)


def _device_module(extension: Any) -> ModuleType:
    """Return ``torch.sim``: the part of ``torch.cuda`` that FSDP and TorchTitan call, plus ``backend`` and ``counters``."""
    accelerator, module = torch.accelerator, ModuleType("torch.sim")
    no_ops = ("_lazy_init", "manual_seed_all", "empty_cache", "reset_peak_memory_stats", "check_error")
    vars(module).update(
        dict.fromkeys(no_ops, lambda *_: None),
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        device_count=_device_count,
        current_device=accelerator.current_device_index,
        set_device=accelerator.set_device_index,
        device=lambda device: accelerator.device_index(getattr(device, "index", device)),
        synchronize=accelerator.synchronize,
        Stream=torch.Stream,
        Event=torch.Event,
        cudart=lambda: extension,
        Graph=extension.Graph,
        current_stream=accelerator.current_stream,
        set_stream=accelerator.set_stream,
        stream=_stream,
        get_rng_state=lambda *_: torch.get_rng_state(),
        set_rng_state=lambda state, *_: torch.set_rng_state(state),
        memory_stats=lambda *_: {},
        get_device_name=lambda *_: "simulated A100",
        get_device_properties=lambda *_: SimpleNamespace(total_memory=64 << 30),
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
        backend=lambda *arguments: extension.backend(dist.ProcessGroupGloo(*arguments)),
        counters=lambda: Counter(extension.counters()),
    )
    return module
