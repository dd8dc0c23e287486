"""The inner optimizers and their update, as TorchTitan's `Optim` configures them."""

from collections import defaultdict
from dataclasses import dataclass, fields
from typing import Any

import torch
from torchtitan.components import optim

from torchtitan_diloco.config.schema.run import OptimizerConfig
from torchtitan_diloco.island import muon
from torchtitan_diloco.island.tensors import CanonicalTensor, canonical_layout
from torchtitan_diloco.titan.optimizers import GroupedOptimizers
from torchtitan_diloco.titan.own_code.classes import hyperparameter_values


class Optim(optim.Optim):
    """Omits the device-side assertion that the loss is finite.

    It would destroy the CUDA context of an island that the next sync can heal. Logged losses are checked on the host.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(optim.Optim.Config):
        """TorchTitan's own fields."""

    def _update(self, loss: torch.Tensor) -> Any:
        norm = self.gradient_clipper.clip_grad_norm_(
            self.parameters, self.config.max_norm, parallelism_context=self.parallelism_context
        )
        self.optimizers.step()
        return norm


class Adam(optim.Adam):
    """Adds ``foreach``, which only TorchTitan's AdamW has."""

    @dataclass(kw_only=True, slots=True)
    class Config(optim.Adam.Config):
        foreach: bool | None = None

    def __init__(self, config: Config, *, params: list[dict[str, Any]], **options: Any) -> None:
        super().__init__(config, params=[group | {"foreach": config.foreach} for group in params], **options)


class Muon(muon.Muon):
    """Orthogonalizes the canonical matrices, so the halves of ``w13`` separately."""

    def __init__(self, group: dict[str, Any], layout: list[CanonicalTensor]) -> None:
        super().__init__([group])
        self._parts: dict[torch.Tensor, list[CanonicalTensor]] = defaultdict(list)
        for part in layout:
            self._parts[part.source].append(part)

    def matrices(self, parameter: torch.Tensor) -> list[torch.Tensor]:
        return [part.of(parameter) for part in self._parts[parameter]]

    def views(self, parameter: torch.Tensor, shard: torch.Tensor) -> list[torch.Tensor]:
        parts = self._parts[parameter]
        if (dim := parts[0].stacked) is not None and parts[0].half is None:
            return [shard.flatten(dim, dim + 1)]  # orthogonalization commutes with interleaving the rows
        return [part.view(shard) for part in parts]


class MuonOptimizers(GroupedOptimizers):
    """Moves the matrices of the transformer layers from each AdamW to a Muon."""

    @dataclass(kw_only=True, slots=True)
    class Config(GroupedOptimizers.Config):
        """No further fields."""

    optimizers: list[torch.optim.Optimizer]

    def __init__(self, config: Config, **arguments: Any) -> None:
        super().__init__(config, **arguments)
        layout = list(canonical_layout(self.model_parts))
        dimensions = {t.source_name: t.source.ndim - (t.stacked is not None) for t in layout}
        adams, self.optimizers = self.optimizers, []
        for adam in adams:
            for name, group in muon.split_group(adam.param_groups[0], dimensions).items():
                if name == "AdamW":
                    adam.param_groups[0] = group
                self.optimizers.append(adam if name == "AdamW" else Muon(group, layout))


def group_config(section: OptimizerConfig) -> Any:
    """Configure one optimizer for all parameters."""
    kind: Any = Adam if section.name == "Adam" else optim.AdamW
    betas = section.beta1, section.beta2
    return kind.Config(
        pattern=".*", lr=section.lr, betas=betas, eps=section.eps, weight_decay=section.weight_decay
    )


def set_implementation(group: Any, implementation: str) -> None:
    """Apply optimizer.implementation to an optimizer's config."""
    kernel = {
        "fused": implementation.startswith("fused"),
        "foreach": implementation == "foreach",
        "moment_dtype": "bfloat16" if implementation == "fused_opt_states_bf16" else "parameter",
    }
    for name, value in kernel.items():
        if hasattr(group, name):
            setattr(group, name, value)


def implementation_of(group: Any) -> str:
    """The inverse of `set_implementation`."""
    if getattr(group, "fused", True):
        return "fused_opt_states_bf16" if getattr(group, "moment_dtype", "") == "bfloat16" else "fused"
    return "for-loop" if getattr(group, "foreach", None) is False else "foreach"


def optimizer_values(group: Any) -> dict[str, Any]:
    """Return the [optimizer] values of an optimizer's config."""
    return hyperparameter_values(
        group._owner.__name__, {f.name: getattr(group, f.name) for f in fields(group)}
    )
