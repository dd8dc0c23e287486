"""Look up models in TorchTitan's registries. Imports TorchTitan lazily."""

import importlib
import pkgutil
from collections.abc import Callable
from functools import partial
from typing import Any

from torchtitan_diloco.config.schema.run import ParallelismConfig
from torchtitan_diloco.util.versions import TITAN_03


def families() -> list[str]:
    """Names of the installed TorchTitan's models."""
    from torchtitan import models

    return sorted(
        {module.name for module in pkgutil.iter_modules(models.__path__) if module.ispkg} - {"base", "common"}
    )


def flavors(module: Any) -> list[str]:
    """Flavors in the registry of one of TorchTitan's model modules."""
    if TITAN_03:
        tables = [
            v
            for k, v in vars(module).items()
            if k.endswith("_configs") and isinstance(v, dict) and all(map(callable, v.values()))
        ]
        return [flavor for table in tables for flavor in table]
    return [flavor for flavor in module.MODEL_FLAVORS if not flavor.endswith("_mm")]  # multimodal


def spec_builder(module: Any, parallelism: ParallelismConfig) -> Callable[..., Any]:
    """Return the function that builds a ``ModelSpec`` from a flavor of one of TorchTitan's model modules."""
    if TITAN_03:
        builder: Callable[..., Any] = module.model_registry
        return builder
    from torchtitan_diloco.titan.model.flavors import build_flavor

    return partial(build_flavor, module.__name__.rpartition(".")[2], parallelism)


def installed_bases() -> Any:
    """Import `titan.bases`, or its variant for TorchTitan 0.3."""
    return importlib.import_module(f"torchtitan_diloco.titan.{'v03.bases' if TITAN_03 else 'bases'}")


def comm_backend(spec: Any) -> str:
    """Return the value of parallelism.expert_parallel_comm_backend for a model spec."""
    return installed_bases().comm_backend(spec)
