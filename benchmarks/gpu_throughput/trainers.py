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
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.models.common.config_utils import decoder_vocab_size
from torchtitan.models.llama3 import model_registry
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.trainer import Trainer

import torchtitan_diloco
from benchmarks.gpu_throughput.job import LOG_EVERY, SEQ_LEN, SYNC_EVERY, VARIABLE, Job, Measured, is_stub
from torchtitan_diloco.config_registry import with_diloco
from torchtitan_diloco.island import device_clock, pinned
from torchtitan_diloco.island.step_checks import LearningCheck
from torchtitan_diloco.titan import metrics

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

    def forward_backward(self, run: Callable[..., torch.Tensor], trainer: Any, **batch: Any) -> torch.Tensor:
        if JOB.has_peer and self._trainer is None:
            _await(FOLDER / "joined")
        self._trainer = trainer
        self._start = _now()  # the last pass before the optimizer counts, and not the guard's
        began = time.perf_counter()
        loss = run(trainer, **batch)
        if is_stub():
            step_s = trainer.metrics_processor.num_flops_per_token * JOB.batch * SEQ_LEN / JOB.stub_flops
            time.sleep(max(0.0, began + step_s - time.perf_counter()))
        return loss

    def after_optimizer(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._start is None or not isinstance(optimizer, torch.optim.AdamW):
            return
        self._steps.append((self._start, _now()))
        self._numbers.append(self._trainer.step)
        self._start = None
        if len(self._steps) == 1:
            (FOLDER / "compiled").touch()
        if len(self._steps) == JOB.steps and torch.distributed.get_rank() == 0:
            self._write()

    def _write(self) -> None:
        torch.cuda.synchronize()
        starts, ends = zip(*self._steps, strict=True)
        stager = getattr(self._trainer.checkpointer, "stager", None)
        reserved = getattr(stager, "_reserved", None)
        measured = Measured(
            device=torch.cuda.get_device_name(),
            parameters=sum(p.numel() for part in self._trainer.model_parts for p in part.parameters()),
            flops_per_token=self._trainer.metrics_processor.num_flops_per_token,
            peak_flops=self._trainer.metrics_processor.gpu_peak_flops,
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


def _idle_step(trainer: Any, **_: Any) -> torch.Tensor:
    """The peer only waits for as long as plain TorchTitan's step takes, so that it leaves the GPU to the timed island."""
    (FOLDER / "joined").touch()
    _await(FOLDER / "compiled")
    plain = json.loads((FOLDER.parent / "plain" / "measured.json").read_text())
    time.sleep(
        0.95 * median(plain["compute_s"])
    )  # the rest is left for the peer's own work between two steps
    return torch.ones((), device=trainer.device)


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
        Trainer.forward_backward_step = _idle_step
        LearningCheck.after_backward = LearningCheck.before_step = lambda *_: None
        return
    probe, run = Probe(), Trainer.forward_backward_step
    Trainer.forward_backward_step = lambda trainer, **batch: probe.forward_backward(run, trainer, **batch)
    register_optimizer_step_post_hook(probe.after_optimizer)


def _shaped(config: Any, spec: Any) -> Any:
    spec.model.layers = spec.model.layers[: JOB.layers]
    config.model_spec = spec
    # TorchTitan's fault-tolerant trainer cannot use the chunked loss.
    config.loss = CrossEntropyLoss.Config(global_vocab_size=decoder_vocab_size(spec))
    config.hf_assets_path = str(Path(torchtitan_diloco.__file__).parent / "assets/bpe2048")
    config.dataloader.dataset_path = str(FOLDER.parent / "text")
    config.training.local_batch_size = JOB.batch
    config.training.seq_len = SEQ_LEN
    config.training.steps = 10_000
    config.training.disable_cuda_graphs = not JOB.has_graphs
    config.lr_scheduler.warmup_steps = 200
    config.activation_checkpoint = None
    config.compile.enable = not is_stub()
    config.metrics.log_freq = LOG_EVERY
    config.profiler.enable_profiling = False
    config.checkpoint.interval = 500
    config.debug.seed = 1
    return config


def model() -> Any:
    return _shaped(llama3_debugmodel(), model_registry(JOB.flavor))


def plain() -> Any:
    _install()
    config = model()
    config.dataloader.num_workers = 1  # or the training thread would tokenize
    return config


def torchft() -> Any:
    from torchtitan.experiments.torchft.llama3 import model_registry as registry
    from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel

    _install()
    config = _shaped(llama3_torchft_debugmodel(), registry(JOB.flavor))
    config.dataloader.num_workers = 1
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
