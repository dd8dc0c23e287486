"""The programs of a run with real trainers. Each is forked from a server that has imported TorchTitan only once."""

import gc
import json
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from benchmarks.speed_up.torchft_fragments import anchors, row_fragments
from harness.emulated_wan import enter_namespace
from torchtitan_diloco import cli, train
from torchtitan_diloco.island.fault_injection import StepInjector
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.titan.tensors import canonical_layout
from torchtitan_diloco.trainer import DiLoCoTrainer

Weights = dict[str, torch.Tensor]


class Probe:
    """The hooks with which a benchmark measures a trainer. By default, they do nothing."""

    def await_start(self) -> None:
        """Runs before each step."""

    def before_rest(self, began: float, weights: Callable[[], Weights]) -> None:
        """Runs when a step has been computed, before the sleep that paces it."""

    def finish(self, weights: Callable[[], Weights]) -> None:
        """Runs when the training has ended."""


@dataclass
class RunProbe(Probe):
    """Holds an island until all are ready, and records its step times. The first island also saves the final model."""

    folder: Path
    island: int
    steps: int
    pace_s: float
    _zero: float | None = None
    _paced_s: float = 0.0
    _overrun_s: float = 0.0

    def await_start(self) -> None:
        """Hold the first step until the clock starts, so that startup counts for no arm."""
        if self._zero is None:
            (self.folder / f"ready-{self.island}").touch()
            while not (self.folder / "start").exists():
                time.sleep(0.005)
            self._zero = time.monotonic()

    def before_rest(self, began: float, weights: Callable[[], Weights]) -> None:
        """Record a step that has been computed."""
        self._paced_s += self.pace_s
        self._overrun_s += max(0.0, time.monotonic() - began - self.pace_s)

    def finish(self, weights: Callable[[], Weights]) -> None:
        self._save(weights)
        overrun = self._overrun_s / self._paced_s if self.pace_s else 0.0
        (self.folder / f"done-{self.island}.json").write_text(json.dumps({"overrun": overrun}))

    def _save(self, weights: Callable[[], Weights]) -> None:
        assert self._zero is not None
        if self.island == 0:
            save_file(weights(), self.folder / f"{time.monotonic() - self._zero:.4f}.safetensors")


def at_site(namespace: str, environment: Mapping[str, str], log: Path, program: Callable[[], None]) -> None:
    """Run ``program`` in a network namespace and in the folder of ``log``, until it or the benchmark ends."""
    enter_namespace(namespace)
    os.environ.update(environment)
    os.chdir(log.parent)
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    torch.set_num_threads(1)
    gc.freeze()  # scanning the imported modules would take as long as a step
    threading.Thread(target=_exit_with_benchmark, daemon=True).start()
    program()


def _exit_with_benchmark() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def server(words: list[str]) -> None:
    """Run a command of `torchtitan-diloco`, unless there is none."""
    if words:
        sys.argv[1:] = words
        cli.main()


def before(owner: type, name: str, hook: Callable[..., None]) -> None:
    """Call ``hook`` with a method's arguments before each call of the method."""
    method = getattr(owner, name)

    def hooked(*arguments: Any) -> Any:
        hook(*arguments)
        return method(*arguments)

    setattr(owner, name, hooked)


def own_weights(model: torch.nn.Module) -> Weights:
    """Return the model's own parameters, by canonical name."""
    return {
        tensor.name: tensor.of(local_part(tensor.source.detach())) for tensor in canonical_layout([model])
    }


def _global_weights(trainer: DiLoCoTrainer) -> Weights:
    weights = {name: tensor.clone() for name, tensor in own_weights(trainer.model_parts[0]).items()}
    for fragment, flat in trainer.method.global_parameters():
        for piece, values in fragment.views(flat):
            weights[piece.spec.name][piece.start : piece.stop] = values
    return weights


def our_island(words: list[str], probe: Probe) -> None:
    trainers = []

    def before_step(trainer: DiLoCoTrainer, _: Any) -> None:
        trainers[:] = [trainer]
        probe.await_start()

    def before_rest(_: StepInjector, began: float, __: Any) -> None:
        probe.before_rest(began, partial(_global_weights, trainers[0]))

    def before_close(trainer: DiLoCoTrainer) -> None:
        if trainer.finished:
            probe.finish(partial(_global_weights, trainer))

    before(DiLoCoTrainer, "train_step", before_step)
    before(StepInjector, "after_step", before_rest)
    before(DiLoCoTrainer, "close", before_close)
    train.main(words)


def torchft_island(words: list[str], probe: RunProbe) -> None:
    import torchft
    from torchtitan.experiments.torchft.manager import TorchFTManager

    from benchmarks import torchft_island as island

    def global_weights(trainer: island.PacedTrainer) -> Weights:
        return anchors(own_weights(trainer.model_parts[0]), trainer.fragments)

    def before_rest(trainer: island.PacedTrainer, *_: Any) -> None:
        probe.before_rest(trainer._began, partial(global_weights, trainer))

    def before_close(trainer: island.PacedTrainer) -> None:
        if trainer.step == probe.steps:
            probe.finish(partial(global_weights, trainer))

    # The islands have the same seed, so the first sync need not copy one island's state to the others.
    torchft.Manager = partial(torchft.Manager, init_sync=False, hostname=os.environ["MASTER_ADDR"])
    TorchFTManager.get_dp_info = lambda _, degree, rank: (degree, rank)  # each island reads its own shards
    island.fragment_llm = lambda model, config, _: row_fragments(own_weights(model), config.num_fragments)
    before(island.PacedTrainer, "train_step", lambda *_: probe.await_start())
    before(island.PacedTrainer, "_rest", before_rest)
    before(island.PacedTrainer, "close", before_close)
    island.main(words)
