"""The programs of a run with real trainers. Each is forked from a server that has imported TorchTitan only once."""

import gc
import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch

from harness.emulated_wan import enter_namespace
from torchtitan_diloco import cli, train
from torchtitan_diloco.island.fault_injection import StepInjector
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.island.tensors import canonical_layout
from torchtitan_diloco.trainer import DiLoCoTrainer

Weights = dict[str, torch.Tensor]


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
    """Run a command of `torchtitan-diloco`."""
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


def our_island(words: list[str], before_rest: Callable[[float, Callable[[], Weights]], None]) -> None:
    """Run our trainer. After each step's computation, call ``before_rest`` with its start time and the global weights."""
    trainers = []

    def before_step(trainer: DiLoCoTrainer, _: Any) -> None:
        trainers[:] = [trainer]

    def after_step(_: StepInjector, began: float, __: Any) -> None:
        before_rest(began, partial(_global_weights, trainers[0]))

    before(DiLoCoTrainer, "train_step", before_step)
    before(StepInjector, "after_step", after_step)
    train.main(words)
