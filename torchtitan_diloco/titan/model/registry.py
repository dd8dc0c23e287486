"""Look up models in TorchTitan's registries. Imports TorchTitan lazily."""

import pkgutil
from collections.abc import Callable
from functools import partial
from typing import Any

from torchtitan_diloco.config.schema.run import ParallelismConfig
from torchtitan_diloco.util.versions import V04


def families() -> list[str]:
    """Names of the installed TorchTitan's models."""
    from torchtitan import models

    return sorted(
        {module.name for module in pkgutil.iter_modules(models.__path__) if module.ispkg} - {"base", "common"}
    )


def flavors(module: Any) -> list[str]:
    """Flavors in the registry of one of TorchTitan's model modules."""
    if V04:
        return [flavor for flavor in module.MODEL_FLAVORS if not flavor.endswith("_mm")]  # multimodal
    tables = [
        v
        for k, v in vars(module).items()
        if k.endswith("_configs") and isinstance(v, dict) and all(map(callable, v.values()))
    ]
    return [flavor for table in tables for flavor in table]


def spec_builder(module: Any, parallelism: ParallelismConfig) -> Callable[..., Any]:
    """Return the function that builds a ``ModelSpec`` from a flavor of one of TorchTitan's model modules."""
    if V04:
        from torchtitan_diloco.titan.v04.model import build_flavor

        return partial(build_flavor, module.__name__.rpartition(".")[2], parallelism)
    builder: Callable[..., Any] = module.model_registry
    return builder


def comm_backend(spec: Any) -> str:
    """Return the value of parallelism.expert_parallel_comm_backend for a model spec."""
    if V04:
        from torchtitan_diloco.titan.v04 import bases

        return bases.comm_backend(spec)
    from torchtitan.models.common import token_dispatcher as dispatch

    backends = {
        dispatch.DeepEPTokenDispatcher.Config: "deepep",
        dispatch.HybridEPTokenDispatcher.Config: "hybridep",
        dispatch.MinimalAsyncEPTokenDispatcher.Config: "minimal_async_ep",
    }
    for _, found, *_ in spec.traverse(tuple(backends)):
        return next(name for kind, name in backends.items() if isinstance(found, kind))
    return "standard"
