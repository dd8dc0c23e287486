"""Make sure, before an island joins, that the user's optimizer continues from the parameters that a sync writes."""

import gc
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.master_copies import MasterCopies
from torchtitan_diloco.island.optimizer_trial import Outcome, try_write
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.island.tensors import model_parameters
from torchtitan_diloco.titan.api import DIMS, Trainer
from torchtitan_diloco.titan.own_code.classes import own_classes
from torchtitan_diloco.util.versions import V04

logger = logging.getLogger(__name__)

REFERENCE = "docs/reference/own-code.md#optimizers-that-keep-weights"
MAX_FULL_SIZE = 2**27
"""The most elements on a rank for which two full-size stand-ins are tried. With their state, they take about 6 GB."""


def checked_masters(trainer: Trainer, group: IslandGroup) -> MasterCopies:
    """Return the master copies of the trainer's optimizers. Call on all ranks.

    Raises:
        UserError: An optimizer would undo the method's syncs even if those copies are moved.
    """
    if not group.any(_is_own(trainer.optimizers)):
        return MasterCopies()
    outcome = _run_trial(trainer, group, moves_masters=False)
    # An optimizer that passes is left alone, although it may keep the weights for an average or a step size.
    if outcome and group.any(bool(outcome.restoring)):
        outcome = _run_trial(trainer, group, moves_masters=True)
    if outcome is None:
        return MasterCopies()
    parameters = list(model_parameters(trainer.model_parts))
    own = {_class_name(trainer.optimizers, parameters[number]) for number in outcome.restoring[:1]}
    names = sorted(set().union(*group.all_gather(own)))
    # The other methods never write the parameters without the optimizer's state.
    if names and trainer.config.semi_sync.traits.has_slots:
        raise UserError(
            f"job.base: the optimizer {names[0]} returns to earlier weights after the parameters are written, so it "
            "would undo every sync; use an optimizer that steps from the parameters or from a master copy of each, "
            f'and not from averaged or slow weights, or set semi_sync.method = "sync" ({REFERENCE})'
        )
    if outcome.masters and group.is_gateway:
        logger.info("note: the optimizer keeps master copies of the parameters, and each sync moves them too")
    return MasterCopies(trainer.optimizers, parameters, outcome.masters)


def state_renewal(trainer: Trainer) -> Callable[[], None] | None:
    """Return a function that restores the state which the optimizers' constructors create, or None if they create none.

    Such an optimizer cannot step with an empty state, as after a rollback. Call before loading a checkpoint.
    """
    if not any(optimizer.state for optimizer in trainer.optimizers.optimizers):
        return None

    def renew() -> None:
        with _unnoticed(trainer.device):
            fresh = _build(trainer, trainer.model_parts)
        for optimizer, source in zip(trainer.optimizers.optimizers, fresh.optimizers, strict=True):
            # The two differ in their parameters if those are master copies.
            for parameter, twin in zip(_updated(optimizer), _updated(source), strict=True):
                if twin in source.state:
                    optimizer.state[parameter] = source.state.pop(twin)

    return renew


def _updated(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _is_own(container: Any) -> bool:
    kinds = [type(container), *map(type, container.optimizers)]
    return any(not each.__module__.startswith("torch.") for kind in kinds for each in own_classes(kind))


def _run_trial(trainer: Trainer, group: IslandGroup, *, moves_masters: bool) -> Outcome | None:
    """Try small stand-ins, and then full-size ones for an optimizer that depends on the shapes. None if both fail."""
    numel = sum(local_part(parameter).numel() for parameter in model_parameters(trainer.model_parts))
    is_large = group.any(numel > MAX_FULL_SIZE)
    problem = ""
    for is_small in (True,) if is_large else (True, False):
        outcome = None
        try:
            with _unnoticed(trainer.device):
                outcome = try_write(
                    partial(_build, trainer),
                    trainer.model_parts,
                    is_small=is_small,
                    moves_masters=moves_masters,
                )
        except Exception as error:  # noqa: BLE001  (the user's code can raise anything)
            problem = f"{type(error).__name__}: {error}"
        if not is_small:
            gc.collect()  # TorchTitan has turned the automatic collection off
        if not group.any(outcome is None):
            return outcome
    problem = next(filter(None, group.all_gather(problem)))
    if group.is_gateway:
        logger.warning(
            "job.base: the optimizer fails on a stand-in for the model (%s), so the island cannot tell whether it "
            "keeps weights of its own, which would undo every sync (%s)",
            problem,
            REFERENCE,
        )
    return None


def _build(trainer: Trainer, model_parts: list[nn.Module]) -> Any:
    arguments = {DIMS: trainer.parallel_dims} if V04 else {}
    return trainer.config.optimizer.build(model_parts=model_parts, **arguments)


@contextmanager
def _unnoticed(device: torch.device) -> Iterator[None]:
    """Keep a second optimizer out of the log and of the compiler's caches, and restore the random numbers."""
    level = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with (
            torch.random.fork_rng([] if device.type == "cpu" else [device], device_type=device.type),
            torch.compiler.set_stance("force_eager"),
        ):
            yield
    finally:
        logging.disable(level)


def _class_name(container: Any, parameter: torch.Tensor) -> str:
    """Name the user's class that updates a parameter. That is the container's if the optimizer is PyTorch's."""
    for optimizer in container.optimizers:
        is_updated = any(each is parameter for each in _updated(optimizer))
        if is_updated and not type(optimizer).__module__.startswith("torch."):
            return type(optimizer).__name__
    return type(container).__name__
