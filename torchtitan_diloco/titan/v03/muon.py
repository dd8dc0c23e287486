"""Muon for the matrices of the transformer layers and AdamW for the rest, as in MuLoCo (arXiv:2505.23725)."""

from dataclasses import dataclass
from typing import Any

from torchtitan.components.optimizer import OptimizersContainer

from torchtitan_diloco.island.muon import Muon, split_group
from torchtitan_diloco.titan.optimizers import GroupedOptimizers


class MuonOptimizers(GroupedOptimizers):
    """Split each parameter group, configured with AdamW's arguments, between the two optimizers."""

    @dataclass(kw_only=True, slots=True)
    class Config(GroupedOptimizers.Config):
        """No further fields."""

    @staticmethod
    def _resolve_optimizer_factory(name: str) -> Any:
        return Muon if name == "Muon" else OptimizersContainer._resolve_optimizer_factory(name)

    @staticmethod
    def _build_param_groups(*arguments: Any) -> tuple[dict[str, list[Any]], dict[str, list[str]]]:
        groups, patterns = OptimizersContainer._build_param_groups(*arguments)
        for group, pattern in zip(groups.pop("Muon"), patterns.pop("Muon"), strict=True):
            dimensions = {name: p.ndim for name, p in zip(group["param_names"], group["params"], strict=True)}
            for optimizer, members in split_group(group, dimensions).items():
                groups[optimizer].append(members)
                patterns[optimizer].append(pattern)
        return groups, patterns
