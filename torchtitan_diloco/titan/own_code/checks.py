"""Refuse the settings that cannot work with a component of the user's, and warn of a loader that islands cannot split."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from copy import deepcopy
from typing import Any

import torch

from torchtitan_diloco.config.own_loader import SETTING, needs_parts
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.config.schema.catalog import base_values
from torchtitan_diloco.config.schema.own_tokenizer import own_tokenizer
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.outer.defaults import Source
from torchtitan_diloco.titan.loaders.upstream import is_splittable
from torchtitan_diloco.titan.lr_schedule import require_lambda_schedule
from torchtitan_diloco.titan.optimizers import GroupedOptimizers
from torchtitan_diloco.titan.own_code.classes import class_of, overridden
from torchtitan_diloco.titan.own_code.config import override_parts
from torchtitan_diloco.titan.own_code.own_values import HYPERPARAMETERS
from torchtitan_diloco.titan.sections import require_places
from torchtitan_diloco.titan.validation import OwnValidator
from torchtitan_diloco.util.versions import V04


def require_usable_parts(run: RunConfig, config: Any) -> None:
    """Raise UserError if the run's settings need something that a component in the trainer's ``config`` lacks."""
    if (name := own_tokenizer(run)) and run.data.sources:
        _require_tokenized(run, config, name)
    schedule = type(config.lr_scheduler)
    if run.training.cooldown_tokens and "build" in overridden(schedule):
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
        override_parts(trial, ["loss", "optim" if V04 else "optimizer"])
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
    is_new = resolved.defaults.source is Source.RELEASE and run.job.edition != 1
    if is_new and not run.data.loader_ranks and SETTING not in resolved.written and needs_parts(run):
        raise UserError(
            f"{SETTING}: is not set, and the file does not give the islands' sizes, so all islands would read the same "
            "data from the loader of job.base; set it to the data-parallel ranks of the largest island, or set "
            "data.shared = false if each site has its own data. To join a run that has begun without it, set it to 0 "
            "(docs/guides/own-code.md#split-your-loaders-data)"
        )


def part_notes(run: RunConfig, config: Any) -> Iterator[Finding]:
    """Say how the islands divide the function's data, and which features are off."""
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
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    remedy = "remove [[data.sources]] to train with the function's loader"
    if not issubclass(class_of(config.tokenizer), HuggingFaceTokenizer):
        raise UserError(f"data.sources: need a HuggingFaceTokenizer, and job.base has {name}; {remedy}")
    if any(source.prepare_from for source in run.data.sources) and resumed_record(run) is None:
        raise UserError(
            f"data.sources: prepare_from would encode the text without {name}, the tokenizer of job.base; {remedy}, "
            "or give token files that this tokenizer has made"
        )


def _trial_schedule(config: Any) -> Any:
    """Build the schedule for an optimizer of one parameter. Return None if it needs the real one."""
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    if not overridden(type(config.lr_scheduler)):
        return None
    with suppress(Exception):  # the user's code can raise anything, and the trainer checks the real schedule
        return config.lr_scheduler.build(optimizers=[optimizer], training_steps=config.training.steps)
    return None
