"""Fill TorchTitan's config dataclasses from TOML sections, and report the values that they reject as user errors."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import CheckpointConfig, OptimizerConfig, RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.own_code.classes import HYPERPARAMETERS, class_of, extended, is_own, stock_base

_OUR_SECTIONS = {"profiler": "profiling", "validator": "validation", "checkpointer": "checkpoint"}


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


def kept_class(component: type, start: Any) -> Any:
    """Return the config class of ``component``, on top of the class of job.base's config ``start``. Raises UserError."""
    ours = config_class(component)
    # Another implementation of TorchTitan's own, such as its second checkpointer, is replaced. The notes name that.
    if start is None or not (is_own(start) or isinstance(start, stock_base(ours))):
        return ours
    return extended(ours, type(start))


def changed_keys(
    config: RunConfig, before: Mapping[str, Any], section: str, names: Iterable[str]
) -> dict[str, Any]:
    """Return the values of these keys of a section that differ from those of job.base, which are in ``before``."""
    default = RunConfig()
    return {
        name: get(config, key)
        for name in names
        if get(config, key := f"{section}.{name}") != before.get(key, get(default, key))
    }


def require_places(section: str, names: Iterable[str], places: Collection[str], component: str) -> None:
    """Raise UserError if a component of job.base has no place for one of these keys of a section."""
    for name in names:
        if name not in places:
            raise UserError(
                f"{section}.{name}: {component} of job.base has no such setting; remove this key, and change the function"
            )


def with_values(start: Any, section: str, values: dict[str, Any]) -> Any:
    """Return job.base's config ``start`` with the values of these keys of a section. Raises as `require_places`."""
    require_places(section, values, [f.name for f in fields(start)], class_of(start).__name__)
    return replace(start, **values) if values else start


def adam_arguments(
    section: OptimizerConfig, names: Iterable[str], betas: Sequence[float] = ()
) -> dict[str, Any]:
    """Return these keys of [optimizer] as an optimizer's arguments. Further ``betas`` than two are kept."""
    arguments = {name: getattr(section, name) for name in names if not name.startswith("beta")}
    if {"beta1", "beta2"}.intersection(names):
        arguments["betas"] = (section.beta1, section.beta2, *betas[2:])
    return arguments


def optimizer_changes(
    config: RunConfig, before: Mapping[str, Any], own: str, places: Collection[str]
) -> list[str]:
    """Return the keys of [optimizer] that differ from job.base's. Raises UserError if its optimizer cannot follow them.

    Args:
        own: The name of that optimizer if it is the user's, and otherwise "".
        places: The arguments and fields of that optimizer.
    """
    changes = [*changed_keys(config, before, "optimizer", ("name", *HYPERPARAMETERS))]
    if own:
        betas = ("beta1", "beta2") if "betas" in places else ()
        tables = ["param_groups"] if config.optimizer.param_groups else []
        require_places("optimizer", [*changes, *tables], {*places, *betas} - {"param_groups"}, own)
    return changes


def initial_load(checkpoint: CheckpointConfig, keeps: bool = False) -> dict[str, Any]:
    """TorchTitan takes only absolute paths and URIs, and warns about initial_load_model_only with nothing to load.

    With ``keeps``, that setting stays as it is all the same, because it is the user's.
    """
    path = checkpoint.initial_load_path or None  # "" would be the working directory
    wanted = keeps or path is not None or checkpoint.initial_load_in_hf
    return {
        "initial_load_path": path if path is None or "://" in path else str(Path(path).absolute()),
        "initial_load_model_only": checkpoint.initial_load_model_only and wanted,
    }


def require_one_group(config: RunConfig, groups: int) -> None:
    """Raise UserError if job.base has more parameter groups than [optimizer] can change."""
    if groups > 1:
        raise UserError(
            f'optimizer: job.base = "{config.job.base}" has {groups} parameter groups, which [optimizer] '
            "cannot change; remove name, lr, beta1, beta2, eps and weight_decay"
        )


def require_dataset(section: str, name: str, registered: Collection[str]) -> None:
    """Raise UserError unless TorchTitan, or the module of job.base, has registered this dataset."""
    if name.lower() not in registered:
        raise UserError(
            f'{section}.dataset: "{name}" is not among TorchTitan\'s DATASETS, which are {", ".join(registered)}; '
            "register it in the module of job.base"
        )


@contextmanager
def refused_by_torchtitan(section: str = "") -> Iterator[None]:
    """Re-raise validation errors of TorchTitan's dataclasses as `UserError`, keeping their message."""
    ours = _OUR_SECTIONS.get(section, section)
    try:
        yield
    except (ValueError, AssertionError, ImportError, NotImplementedError) as error:
        subject = ours if "." in ours else f"[{ours}]"
        text = f"{subject}: {error}" if ours else str(error)
        raise UserError(f"{text} (refused by TorchTitan)") from error
