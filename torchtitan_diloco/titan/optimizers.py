"""Extend TorchTitan's optimizer containers with the file's parameter groups."""

import logging
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any

import tyro
from torch import nn

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import OptimizerConfig, ParamGroup
from torchtitan_diloco.config.validation.param_groups import SETTING, first_match, group_findings, listed
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.tensors import canonical_layout
from torchtitan_diloco.titan.api import OptimizersContainer
from torchtitan_diloco.titan.sections import config_class
from torchtitan_diloco.util.versions import TITAN_03

logger = logging.getLogger(__name__)


class GroupedOptimizers(OptimizersContainer):
    """Splits TorchTitan's single parameter group by ``[[optimizer.param_groups]]``.

    TorchTitan searches its patterns in names that depend on its version and on wrappers such as activation checkpointing,
    and fails if a pipeline stage has no match. So the user's patterns are searched in the canonical names, and TorchTitan
    gets the parameters that they select on each stage. The unmatched parameters come first, since their rate is logged.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(OptimizersContainer.Config):
        settings: Annotated[OptimizerConfig, tyro.conf.Suppress] = field(default_factory=OptimizerConfig)
        """[optimizer], with the groups and the values that they do not set."""

    optimizers: list[Any]

    def __init__(self, config: Config, *, model_parts: list[nn.Module], **options: Any) -> None:
        self.groups = config.settings.param_groups
        if not self.groups:
            super().__init__(config, model_parts=model_parts, **options)
            return
        optimizers = []
        for part in model_parts:
            super().__init__(_for_part(config, part), model_parts=[part], **options)
            optimizers += self.optimizers
        self.optimizers = optimizers
        self.model_parts = model_parts
        self._post_init([p for each in optimizers for group in each.param_groups for p in group["params"]])

    def _log_optimizer(self, *arguments: Any) -> None:
        if not self.groups:  # the patterns would list every parameter
            super()._log_optimizer(*arguments)


def group_numbers(groups: Sequence[ParamGroup], model_parts: Sequence[nn.Module]) -> dict[str, int | None]:
    """Return the first matching group of each parameter, by canonical name; None if none matches."""
    return {
        tensor.name: first_match(groups, tensor.name)
        for tensor in canonical_layout(model_parts)
        if isinstance(tensor.source, nn.Parameter)
    }


def check_groups(groups: Sequence[ParamGroup], numbers: dict[str, int | None]) -> None:
    """Log the groups, given the `group_numbers` of the whole model. Raises UserError if they do not fit the model."""
    for finding in group_findings(groups, numbers):
        if finding.severity == "error":
            raise UserError(finding)
    for i in range(len(groups)):
        members = [name for name, number in numbers.items() if number == i]
        logger.info("%s[%d] has %d tensors: %s", SETTING, i, len(members), listed(members))


def _for_part(config: Any, part: nn.Module) -> Any:
    """Return the container's config with one of TorchTitan's groups for each group that has parameters in ``part``."""
    numbers = group_numbers(config.settings.param_groups, [part])
    of_parameter = {t.source: numbers[t.name] for t in canonical_layout([part]) if t.name in numbers}
    key = "param_groups" if TITAN_03 else "optimizers"
    (common,) = getattr(config, key)
    groups = []
    for number, group in [(None, ParamGroup(pattern=".*")), *enumerate(config.settings.param_groups)]:
        names = [n for n, p in part.named_parameters() if p.requires_grad and of_parameter[p] == number]
        if names:
            groups.append(_derived(common, config.settings, group, f"^({'|'.join(map(re.escape, names))})$"))
    return replace(config, **{key: groups})


def _derived(common: Any, section: OptimizerConfig, group: ParamGroup, pattern: str) -> Any:
    """Return TorchTitan's group ``common`` with the values of ``group``."""

    def chosen(name: str) -> float:
        own: float | None = getattr(group, name)
        return getattr(section, name) if own is None else own

    changes = {
        "lr": section.lr * group.lr_factor,
        "betas": (chosen("beta1"), chosen("beta2")),
        "eps": chosen("eps"),
        "weight_decay": chosen("weight_decay"),
    }
    if TITAN_03:
        return replace(common, pattern=pattern, optimizer_kwargs=common.optimizer_kwargs | changes)
    return replace(common, pattern=pattern, **changes)


def container_options(config: RunConfig, container: type, groups: int) -> dict[str, Any]:
    """Return the fields by which ``container``, with this many groups of its own, gets the file's. Raises UserError."""
    if not config.optimizer.param_groups:
        return {}
    if groups > 1:
        raise UserError(
            f'{SETTING}: job.base = "{config.job.base}" has {groups} parameter groups of its own; remove the tables'
        )
    if not issubclass(config_class(container), GroupedOptimizers.Config):
        raise UserError(
            f"{SETTING}: {container.__qualname__} does not support parameter groups; remove the tables"
        )
    return {"settings": config.optimizer}
