"""The config functions of the arms, and the probe that times their steps. torchrun imports this module in each rank.

The probe records one CUDA event before each forward pass and one after each optimizer step, and reads them at the end, so
it adds no synchronization. The variable ``GPU_THROUGHPUT`` has the `Job` as JSON.
"""

import ctypes
import json
import os
import resource
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any

import msgspec
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torchtitan.tools.utils import get_peak_flops

from benchmarks.gpu_throughput.job import SEQ_LEN, SYNC_EVERY, VARIABLE, Job, Measured, is_stub
from torchtitan_diloco.config_registry import with_diloco
from torchtitan_diloco.island import device_clock, pinned
from torchtitan_diloco.island.step_checks import LearningCheck
from torchtitan_diloco.titan import metrics
from torchtitan_diloco.util.versions import TITAN_03

if TITAN_03:
    from benchmarks.gpu_throughput import titan03 as titan
else:
    from benchmarks.gpu_throughput import titan

JOB = msgspec.json.decode(os.environ[VARIABLE], type=Job)
FOLDER = Path(JOB.folder)


class HostEvent:
    """The stub runs no kernels, so the host's clock takes the device's place. It leaves out the stub's made-up downloads."""

    def __init__(self, **_: bool) -> None:
        self._downloads_s = ctypes.CDLL(None).stub_download_seconds
        self._downloads_s.restype = ctypes.c_double

    def record(self) -> None:
        self.seconds = time.perf_counter() - self._downloads_s()

    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        """The event was reached when it was recorded."""

    def elapsed_time(self, end: "HostEvent") -> float:
        return 1000 * (end.seconds - self.seconds)


def _now() -> Any:
    event = (HostEvent if is_stub() else torch.cuda.Event)(enable_timing=True)
    event.record()
    return event


class Probe:
    """Times the steps of one rank, and writes the result after the last one."""

    def __init__(self) -> None:
        self._trainer: Any = None
        self._start: Any = None
        self._steps: list[tuple[Any, Any]] = []
        self._numbers: list[int] = []

    def forward_backward(self, run: Callable[[], Any], trainer: Any) -> Any:
        if JOB.has_peer and self._trainer is None:
            _await(FOLDER / "joined")
        self._trainer = trainer
        self._start = _now()  # the last pass before the optimizer counts, and not the guard's
        began = time.perf_counter()
        loss = run()
        if is_stub():
            step_s = titan.flops_per_token(trainer) * JOB.batch * SEQ_LEN / JOB.stub_flops
            time.sleep(max(0.0, began + step_s - time.perf_counter()))
        return loss

    def after_optimizer(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._start is None or not isinstance(optimizer, torch.optim.AdamW):
            return
        self._steps.append((self._start, _now()))
        self._numbers.append(titan.step_of(self._trainer))
        self._start = None
        if len(self._steps) == 1:
            (FOLDER / "compiled").touch()
        if len(self._steps) == JOB.steps and torch.distributed.get_rank() == 0:
            self._write()

    def _write(self) -> None:
        torch.cuda.synchronize()
        starts, ends = zip(*self._steps, strict=True)
        stager = getattr(getattr(self._trainer, "checkpointer", None), "stager", None)
        reserved = getattr(stager, "_reserved", None)
        measured = Measured(
            device=torch.cuda.get_device_name(),
            parameters=sum(p.numel() for part in self._trainer.model_parts for p in part.parameters()),
            flops_per_token=titan.flops_per_token(self._trainer),
            peak_flops=get_peak_flops(torch.cuda.get_device_name()),
            numbers=self._numbers,
            compute_s=[round(a.elapsed_time(b) / 1000, 5) for a, b in self._steps],
            gap_s=[round(a.elapsed_time(b) / 1000, 5) for a, b in zip(ends, starts[1:], strict=False)],
            device_bytes=torch.cuda.max_memory_allocated(),
            host_bytes=1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss,
            pinned_bytes=pinned.nbytes(),
            save_bytes=reserved.result().nbytes if reserved else 0,
        )
        unfinished = FOLDER / "unfinished.json"
        unfinished.write_bytes(msgspec.json.encode(measured))
        unfinished.rename(FOLDER / "measured.json")


def _await(file: Path) -> None:
    while not file.exists():
        time.sleep(0.01)


def _idle_step(run: Callable[[], Any], trainer: Any) -> Any:
    """The peer only waits for as long as plain TorchTitan's step takes, so that it leaves the GPU to the timed island."""
    (FOLDER / "joined").touch()
    _await(FOLDER / "compiled")
    plain = json.loads((FOLDER.parent / "plain" / "measured.json").read_text())
    time.sleep(
        0.95 * median(plain["compute_s"])
    )  # the rest is left for the peer's own work between two steps
    return titan.result_of(torch.ones((), device=trainer.device))


@cache
def _install() -> None:
    if "LOCAL_RANK" not in os.environ:  # a server only reads the configuration
        return
    # All arms import their modules side by side, and then wait for their turn.
    (FOLDER / f"ready-{int(JOB.is_peer)}").touch()
    _await(FOLDER / "turn")
    if is_stub():
        device_clock._timed_event = _now
        metrics.time = SimpleNamespace(monotonic=lambda: _now().seconds)
        # A lone rank reads its random state from the device, which the stub makes up.
        torch.nn.init._no_grad_normal_ = torch.nn.init._no_grad_trunc_normal_ = lambda tensor, *_, **__: (
            tensor
        )
    if JOB.is_peer:
        titan.wrap_passes(_idle_step)
        LearningCheck.after_backward = LearningCheck.before_step = lambda *_: None
        return
    probe = Probe()
    titan.wrap_passes(probe.forward_backward)
    register_optimizer_step_post_hook(probe.after_optimizer)


def model() -> Any:
    return titan.config_of(JOB)


def plain() -> Any:
    _install()
    return titan.reading_ahead(model())


def torchft() -> Any:
    _install()
    config = titan.reading_ahead(titan.config_of(JOB, is_fault_tolerant=True))
    options = config.fault_tolerance
    options.group_size = 1
    options.sync_steps = SYNC_EVERY
    options.process_group_timeout_ms = 60_000
    for name, value in JOB.fault_tolerance.items():
        setattr(options, name, value)
    return config


def diloco() -> Any:
    _install()
    relay = FOLDER / f"url-{JOB.settings['island.id']}"
    through_relay = {"transport.urls": [relay.read_text()]} if relay.exists() else {}
    return with_diloco(model, FOLDER / "run.toml", JOB.settings | through_relay)
