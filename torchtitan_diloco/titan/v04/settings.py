"""`titan.settings` for TorchTitan 0.4, whose fields mostly have the names of the TOML keys. That module has the docs."""

from typing import Any

from torchtitan.config import configs
from torchtitan.distributed.cuda_graph import cuda_graphs_supported as graphs_supported

from torchtitan_diloco.config.schema import run

__all__ = ["graphs_supported"]

GRAPH = "cuda_graph"
GRAPH_OPTIONS = ("cuda_graph_per_microbatch_group", "enable_cuda_graph")
MOVED: dict[str, str] = {}
ADDED_COMPONENTS: dict[str, type] = {}


class TrainingConfig(configs.TrainingConfig):
    root: Any


def moved_fields(name: str, config: run.RunConfig, own: Any) -> dict[str, Any]:
    return {"max_context_length": config.training.seq_len} if name == "training" else {}


def moved_values(base: Any) -> dict[str, Any]:
    return {"training.seq_len": base.training.max_context_length}


def takes_memory_snapshots(config: Any) -> bool:
    return config.profiler.enable_memory_snapshot


def require_supported(config: Any, source: str) -> None:
    """Accept every config, since the refused features came with 0.5."""
