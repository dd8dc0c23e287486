"""Fill TorchTitan's config dataclasses from TOML sections."""

from dataclasses import fields
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import CheckpointConfig, RunConfig
from torchtitan_diloco.errors import UserError


def config_class(component: type) -> Any:
    """``component.Config`` for a component, a config class as it is."""
    return getattr(component, "Config", component)


def from_section(target: Any, section: Any, start: Any = None, **other: Any) -> Any:
    """Build the dataclass ``target`` from ``start``, overridden by ``section`` and then by ``other``."""
    theirs = {f.name for f in fields(target) if f.init}
    values: dict[str, Any] = {}
    for source in filter(None, (start, section)):
        values |= {f.name: getattr(source, f.name) for f in fields(source) if f.name in theirs}
    values = {name: list(v) if isinstance(v, list) else v for name, v in values.items()}
    return target(**(values | other))


def initial_load(checkpoint: CheckpointConfig) -> dict[str, Any]:
    """TorchTitan takes only absolute paths and URIs, and warns about initial_load_model_only with nothing to load."""
    path = checkpoint.initial_load_path
    wanted = path is not None or checkpoint.initial_load_in_hf
    return {
        "initial_load_path": path if path is None or "://" in path else str(Path(path).absolute()),
        "initial_load_model_only": checkpoint.initial_load_model_only and wanted,
    }


def keeps_groups(config: RunConfig, groups: int, values: dict[str, Any]) -> bool:
    """Whether [optimizer] has the ``values`` of job.base's last parameter group. Raises UserError if it must."""
    same = all(get(config, key) == value for key, value in values.items())
    if groups > 1 and not same:
        raise UserError(
            f'optimizer: job.base = "{config.job.base}" has {groups} parameter groups, which [optimizer] '
            "cannot change; remove name, lr, beta1, beta2, eps and weight_decay"
        )
    return same
