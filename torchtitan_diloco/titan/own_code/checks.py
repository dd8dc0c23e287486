"""Make sure that the user's components work on islands.

Settings that cannot work with a component are refused, and notes name what an island wraps, replaces or changes in the
user's config. The user's optimizer is tried out.
"""

import gc
import logging
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from torchtitan_diloco.config.defaults import LOADER_RANKS, needs_parts
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.config.run_defaults import DefaultsSource
from torchtitan_diloco.config.schema.catalog import base_values, own_tokenizer
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.master_copies import MasterCopies
from torchtitan_diloco.island.optimizer_trial import Outcome, try_write
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.island.tensors import model_parameters
from torchtitan_diloco.island.write_check import WriteCheck
from torchtitan_diloco.titan.api import DIMS, Trainer
from torchtitan_diloco.titan.generate_catalog import inspected_base
from torchtitan_diloco.titan.loaders.upstream import is_splittable
from torchtitan_diloco.titan.lr_schedule import require_lambda_schedule
from torchtitan_diloco.titan.optimizers import GroupedOptimizers
from torchtitan_diloco.titan.own_code.classes import (
    HYPERPARAMETERS,
    class_of,
    is_own,
    overridden,
    own_classes,
    replaces,
    stock_base,
)
from torchtitan_diloco.titan.own_code.config import override_parts
from torchtitan_diloco.titan.sections import require_places
from torchtitan_diloco.titan.validation import OwnValidator
from torchtitan_diloco.util.versions import TITAN_03, TITAN_04

logger = logging.getLogger(__name__)

_OPTIMIZER_DOCS = "docs/reference/own-code.md#optimizers-that-keep-weights"
MAX_FULL_SIZE = 2**27
"""The most elements on a rank for which two full-size stand-ins are tried. With their state, they take about 6 GB."""


def require_usable_parts(run: RunConfig, config: Any) -> None:
    """Raise UserError if the run's settings need something that a component in the trainer's ``config`` lacks."""
    if (name := own_tokenizer(run)) and run.data.sources:
        _require_tokenized(run, config, name)
    schedule = type(config.lr_scheduler)
    if run.training.cooldown_tokens and _builds_own_schedule(schedule):
        raise UserError(
            f"training.cooldown_tokens: sets lr_scheduler.decay_ratio, which {schedule.__qualname__} of job.base may "
            "ignore; remove it, and give the branch training.tokens and a schedule that decays"
        )
    if schedulers := _trial_schedule(config):
        require_lambda_schedule(schedulers)
    if not config.override.imports:
        return
    trial = deepcopy(config)
    with suppress(ImportError):  # only the compute nodes may have what an override imports
        override_parts(trial, ["loss", "optimizer" if TITAN_03 else "optim"])
    grouped = GroupedOptimizers.Config
    if isinstance(config.optimizer, grouped) and not isinstance(trial.optimizer, grouped):
        key = "optimizer.param_groups" if run.optimizer.param_groups else "optimizer.name"
        raise UserError(
            f"{key}: an override of job.base replaces the optimizer that applies it; remove one of them"
        )
    if run.loss.z_loss and not hasattr(getattr(trial.loss, "loss_fn", trial.loss), "z_loss"):
        raise UserError(
            "loss.z_loss: an override of job.base replaces the loss that applies it; remove one of them"
        )


def require_optimizer_keys(run: RunConfig, written: Collection[str]) -> None:
    """Raise UserError if the file sets a key of Adam's that the optimizer of job.base lacks.

    The translation cannot notice that if the key has its default value.
    """
    values = base_values(run)
    name = run.optimizer.name
    if name == values.get("optimizer.name") and name not in ("Adam", "AdamW"):
        keys = [key for key in HYPERPARAMETERS if f"optimizer.{key}" in written]
        require_places("optimizer", keys, [key for key in keys if f"optimizer.{key}" in values], name)


def require_loader_parts(resolved: Resolved, run: RunConfig) -> None:
    """Raise UserError if the islands of a new run would read the same data. ``run`` is one island's settings."""
    is_new = resolved.defaults.source is DefaultsSource.RELEASE and run.job.edition != 1
    if is_new and not run.data.loader_ranks and LOADER_RANKS not in resolved.written and needs_parts(run):
        raise UserError(
            f"{LOADER_RANKS}: is not set, and the file does not give the islands' sizes, so all islands would read the same "
            "data from the loader of job.base; set it to the data-parallel ranks of the largest island, or set "
            "data.shared = false if each site has its own data. To join a run that has begun without it, set it to 0 "
            "(docs/guides/own-code.md#split-your-loaders-data)"
        )


def part_notes(run: RunConfig, config: Any) -> Iterator[Finding]:
    """Note how the islands divide the function's data, and which features are off."""
    loader = class_of(config.dataloader).__name__
    is_shared = run.data.shared and run.semi_sync.num_islands > 1 and not run.data.sources
    if run.data.loader_ranks:
        world = run.data.loader_ranks * run.semi_sync.num_islands
        yield Finding(
            f"data.loader_ranks: {loader} is built with dp_world_size = {world}, and each island has its own dp_ranks",
            severity="note",
        )
    elif is_shared and is_splittable(config.dataloader):
        yield Finding(f"job.base: the documents of {loader} are split among the islands", severity="note")
    elif is_shared:
        yield Finding(
            f"data.loader_ranks: is 0, so {loader} does not know its island, and all islands may train on the "
            "same batches",
            "set it to the data-parallel ranks of the largest island, or set data.shared = false if your code "
            "splits the data by island (docs/guides/own-code.md#split-your-loaders-data)",
        )
    if issubclass(validator := class_of(config.validator), OwnValidator) and run.data.held_out:
        yield Finding(
            f"data.held_out: {validator.__name__} reads its own data, so validation on the held-out share is off",
            "`eval` scores that share",
            severity="note",
        )


def _require_tokenized(run: RunConfig, config: Any, name: str) -> None:
    """A run that has begun keeps its corpus, because a refusal could no longer change what its model has learned."""
    remedy = "remove [[data.sources]] to train with the function's loader"
    if not issubclass(class_of(config.tokenizer), HuggingFaceTokenizer):
        raise UserError(f"data.sources: need a HuggingFaceTokenizer, and job.base has {name}; {remedy}")
    if any(source.prepare_from for source in run.data.sources) and resumed_record(run) is None:
        raise UserError(
            f"data.sources: prepare_from would encode the text without {name}, the tokenizer of job.base; {remedy}, "
            "or give token files that this tokenizer has made"
        )


def _builds_own_schedule(kind: type) -> bool:
    """Return whether the user's code decides the rates. After TorchTitan 0.3, the container's constructor does that."""
    return "build" in overridden(kind) or (not TITAN_03 and replaces(class_of(kind), "__init__"))


def _trial_schedule(config: Any) -> Any:
    """Build the schedule for an optimizer of one parameter. Return None if it needs the real one."""
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    schedule = type(config.lr_scheduler)
    if not (overridden(schedule) or _builds_own_schedule(schedule)):
        return None
    with suppress(Exception):  # the user's code can raise anything, and the trainer checks the real schedule
        return config.lr_scheduler.build(optimizers=[optimizer], training_steps=config.training.steps)
    return None


def change_notes(run: RunConfig, config: Any) -> list[Finding]:
    """Compare an island's trainer config with what the function of job.base has returned."""
    base = inspected_base(run)
    wrapped = []
    values = []
    found = []
    for path, theirs, ours in _differences(base if TITAN_03 else base.original, config, ""):
        if not (is_dataclass(theirs) and is_dataclass(ours)):
            values.append(path)
        elif isinstance(ours, type(theirs)):
            kind = stock_base(class_of(theirs)) if _is_plugins(theirs) else class_of(theirs)
            wrapped.append(f"{path or 'the trainer'} ({kind.__name__})")
        else:
            message = f"job.base: {path} is {_component_name(ours)} instead of the function's {_component_name(theirs)}"
            found.append(Finding(message, severity="warning" if is_own(theirs) else "note"))
    for subject, names in (
        ("the island adds its behaviour to", wrapped),
        ("the file or the plug-in changes", values),
    ):
        if names:
            found.append(Finding(f"job.base: {subject} {', '.join(dict.fromkeys(names))}", severity="note"))
    return list(dict.fromkeys(found))


def _differences(theirs: Any, ours: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    """Yield the dotted path and both values of each difference in type or value. Items of a list share its path."""
    if is_dataclass(theirs) and isinstance(ours, type(theirs)):
        if type(ours) is not type(theirs) or _is_plugins(theirs):
            yield path, theirs, ours
        for name in (field.name for field in fields(theirs)):
            below = f"{path}.{name}".lstrip(".")
            yield from _differences(getattr(theirs, name, None), getattr(ours, name, None), below)
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for one, other in zip(theirs, ours, strict=True):
            yield from _differences(one, other, path)
    elif _stable_repr(theirs) != _stable_repr(ours):
        yield path, theirs, ours


def _is_plugins(config: Any) -> bool:
    """Return whether the plug-in has put this component into the model while the user's function ran."""
    return class_of(config).__module__.startswith("torchtitan_diloco.")


def _stable_repr(value: Any) -> str:
    """Describe a value without addresses, since each call of the function makes its own closures."""
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))


def _component_name(config: Any) -> str:
    return class_of(config).__name__


def checked_masters(trainer: Trainer, group: IslandGroup) -> MasterCopies:
    """Return the master copies of the trainer's optimizers. Call on all ranks, before the island joins.

    A trial makes sure that the user's optimizer continues from the parameters that a sync writes.

    Raises:
        UserError: An optimizer would undo the method's syncs even if those copies are moved.
    """
    if not group.any(_has_own_optimizer(trainer.optimizers)):
        return MasterCopies()
    outcome = _try_optimizer(trainer, group, moves_masters=False)
    # An optimizer that passes is left alone, although it may keep the weights for an average or a step size.
    if outcome and group.any(bool(outcome.restoring)):
        outcome = _try_optimizer(trainer, group, moves_masters=True)
    if outcome is None:
        return MasterCopies()
    parameters = list(model_parameters(trainer.model_parts))
    own = {_optimizer_name(trainer.optimizers, parameters[number]) for number in outcome.restoring[:1]}
    names = sorted(set().union(*group.all_gather(own)))
    # The other methods never write the parameters without the optimizer's state.
    if names and trainer.config.semi_sync.traits.has_slots:
        raise UserError(
            f"job.base: the optimizer {names[0]} returns to earlier weights after the parameters are written, so it "
            "would undo every sync; use an optimizer that steps from the parameters or from a master copy of each, "
            f'and not from averaged or slow weights, or set semi_sync.method = "sync" ({_OPTIMIZER_DOCS})'
        )
    if outcome.masters and group.is_gateway:
        logger.info("note: the optimizer keeps master copies of the parameters, and each sync moves them too")
    return MasterCopies(trainer.optimizers, parameters, outcome.masters)


def write_check(trainer: Trainer, replica: Replica, group: IslandGroup) -> WriteCheck | None:
    """Return a check of the first syncs, if code of the user's may keep weights. Call on all ranks."""
    has_own_step = _has_own_hook(trainer.config) or _has_own_optimizer(trainer.optimizers)
    may_keep = has_own_step or bool(own_classes(type(trainer)))
    if not (trainer.config.semi_sync.traits.has_slots and group.any(may_keep)):
        return None
    return WriteCheck(replica, group, partial(_undone_sync, trainer.optimizers))


def _has_own_hook(config: Any) -> bool:
    """Return whether code of the user's runs around the optimizer's step."""
    if TITAN_03:
        hook = getattr(config.model_spec, "post_optimizer_build_fn", None)
        return hook is not None and not getattr(hook, "__module__", "").startswith("torchtitan")
    return is_own(config.optim) or "_register_optimizer_hooks" in overridden(class_of(config.model))


def _undone_sync(container: Any, parameter: torch.Tensor) -> str:
    return (
        f"job.base: a step of the optimizer {_optimizer_name(container, parameter)} has undone a sync, so it or your "
        "trainer or hooks keep weights of their own; step from the parameters, or from master copies in an optimizer "
        f'that runs on stand-ins for the model, or set semi_sync.method = "sync" ({_OPTIMIZER_DOCS})'
    )


def state_renewal(trainer: Trainer) -> Callable[[], None] | None:
    """Return a function that restores the state which the optimizers' constructors create, or None if they create none.

    Such an optimizer cannot step with an empty state, as after a rollback. Call before loading a checkpoint.
    """
    if not any(optimizer.state for optimizer in trainer.optimizers.optimizers):
        return None

    def renew() -> None:
        with without_side_effects(trainer.device):
            fresh = _build_optimizers(trainer, trainer.model_parts)
        for optimizer, source in zip(trainer.optimizers.optimizers, fresh.optimizers, strict=True):
            # The two differ in their parameters if those are master copies.
            for parameter, twin in zip(_updated(optimizer), _updated(source), strict=True):
                if twin in source.state:
                    optimizer.state[parameter] = source.state.pop(twin)

    return renew


def _updated(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _has_own_optimizer(container: Any) -> bool:
    kinds = [type(container), *map(type, container.optimizers)]
    return any(not each.__module__.startswith("torch.") for kind in kinds for each in own_classes(kind))


def _try_optimizer(trainer: Trainer, group: IslandGroup, *, moves_masters: bool) -> Outcome | None:
    """Try small stand-ins, and then full-size ones for an optimizer that depends on the shapes. None if both fail."""
    numel = sum(local_part(parameter).numel() for parameter in model_parameters(trainer.model_parts))
    is_large = group.any(numel > MAX_FULL_SIZE)
    problem = ""
    for is_small in (True,) if is_large else (True, False):
        outcome = None
        try:
            with without_side_effects(trainer.device):
                outcome = try_write(
                    partial(_build_optimizers, trainer),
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
        logger.info(
            "note: the optimizer fails on a stand-in for the model (%s), so the island moves no master copies, and "
            "stops if a step undoes a sync (%s)",
            problem,
            _OPTIMIZER_DOCS,
        )
    return None


def _build_optimizers(trainer: Trainer, model_parts: list[nn.Module]) -> Any:
    arguments = {} if TITAN_03 or TITAN_04 else {DIMS: trainer.parallel_dims}
    return trainer.config.optimizer.build(model_parts=model_parts, **arguments)


@contextmanager
def without_side_effects(device: torch.device) -> Iterator[None]:
    """Keep a trial of the user's code out of the log and of the compiler's caches, and restore the random numbers."""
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


def _optimizer_name(container: Any, parameter: torch.Tensor) -> str:
    """Name the user's class that updates a parameter. That is the container's if the optimizer is PyTorch's."""
    for optimizer in container.optimizers:
        is_updated = any(each is parameter for each in _updated(optimizer))
        if is_updated and not type(optimizer).__module__.startswith("torch."):
            return type(optimizer).__name__
    return type(container).__name__
