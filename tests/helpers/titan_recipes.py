"""TorchTitan's own config functions, as a user's module finds them on any version. Old releases import this too."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any


def recipe_module(family: str) -> str:
    if find_spec("torchtitan.training_engine"):  # since 0.4
        return f"torchtitan_recipes.tests.models.{family}"
    return f"torchtitan.models.{family}.config_registry"


def recipe(family: str, function: str) -> Any:
    """Return the trainer's config that a function makes."""
    return getattr(import_module(recipe_module(family)), function)()


def model_of(config: Any) -> Any:
    """Return the model's config within a trainer's config."""
    return config.model if hasattr(config, "model") else config.model_spec.model
