"""Read TOML values from an optimizer or a validator that may be the user's, on every version of TorchTitan."""

from typing import Any

from torchtitan_diloco.titan.own_code.classes import class_of, is_own, replaces
from torchtitan_diloco.util.versions import V04

HYPERPARAMETERS = ("lr", "beta1", "beta2", "eps", "weight_decay")
"""The keys of [optimizer] that are arguments of the optimizer."""


def hyperparameter_values(name: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return the [optimizer] values among an optimizer's arguments. A user's optimizer need not have Adam's."""
    values = options | dict(zip(("beta1", "beta2"), options.get("betas") or (), strict=False))
    numbers = {key: values[key] for key in HYPERPARAMETERS if isinstance(values.get(key), int | float)}
    return {f"optimizer.{key}": value for key, value in {"name": name, **numbers}.items()}


def validator_values(validator: Any) -> dict[str, Any]:
    """Return the value that keeps a default from sampling the data of a validator that reads its own."""
    has_own_data = validator and is_own(validator) and reads_own_data(validator)
    return {"validation.sequences": 0} if has_own_data else {}


def reads_own_data(config: Any) -> bool:
    """Return whether the user's validator does not use TorchTitan's pass, whose batches an island could supply."""
    if V04:
        from torchtitan.components.validator import Validator
    else:
        from torchtitan.components.validate import Validator

    kind = class_of(config)
    return not issubclass(kind, Validator) or replaces(kind, "validate")
