"""Muon for the matrices of the transformer layers and AdamW for the rest, as in MuLoCo (arXiv:2505.23725)."""

from collections import defaultdict
from dataclasses import dataclass
from typing import Any

import torch
from torchtitan.components.optimizer import OptimizersContainer

from torchtitan_diloco.island.muon import Muon
from torchtitan_diloco.outer.fragments import LAYER


class MuonOptimizers(OptimizersContainer):
    """Split each parameter group, configured with AdamW's arguments, between the two optimizers."""

    @dataclass(kw_only=True, slots=True)
    class Config(OptimizersContainer.Config):
        """No further fields."""

    @staticmethod
    def _resolve_optimizer_factory(name: str) -> Any:
        return Muon if name == "Muon" else OptimizersContainer._resolve_optimizer_factory(name)

    @staticmethod
    def _build_param_groups(*arguments: Any) -> tuple[dict[str, list[Any]], dict[str, list[str]]]:
        groups, patterns = OptimizersContainer._build_param_groups(*arguments)
        for group, pattern in zip(groups.pop("Muon"), patterns.pop("Muon"), strict=True):
            members: dict[str, dict[str, torch.Tensor]] = defaultdict(dict)
            for name, parameter in zip(group["param_names"], group["params"], strict=True):
                members[_optimizer_for(name, parameter)][name] = parameter
            muon = {
                "lr": group["lr"],
                "weight_decay": group["weight_decay"],
                "momentum": group["betas"][0],
                "adjust_lr_fn": "match_rms_adamw",  # lets both optimizers share one learning rate
            }
            for optimizer, named in members.items():
                options = muon if optimizer == "Muon" else group
                groups[optimizer].append(options | {"params": [*named.values()], "param_names": [*named]})
                patterns[optimizer].append(pattern)
        return groups, patterns


def _optimizer_for(name: str, parameter: torch.Tensor) -> str:
    # The experts' weights and biases are stacked along a first dimension.
    matrices = "experts" in name if parameter.ndim == 3 else parameter.ndim == 2
    return "Muon" if matrices and LAYER.search(name) and "bias" not in name.rpartition(".")[2] else "AdamW"
