"""What the benchmark tells a trainer, and what the trainer reports."""

import os
from pathlib import Path
from typing import Any

from msgspec import Struct

import torchtitan_diloco

VARIABLE = "GPU_THROUGHPUT"
SEQ_LEN = 2048
SYNC_EVERY = 20
LOG_EVERY = 10
WARM_STEPS = 2
"""The steps that compile the model. They end before any result is applied."""


def is_stub() -> bool:
    return "CUDA_STUB_MEMORY" in os.environ


def set_common_fields(config: Any) -> None:
    """Set the fields of a trainer's config that have one name on all versions of TorchTitan."""
    config.hf_assets_path = str(Path(torchtitan_diloco.__file__).parent / "assets/bpe2048")
    config.training.steps = 10_000
    config.metrics.log_freq = LOG_EVERY
    config.debug.seed = 1


class Job(Struct, kw_only=True):
    """One island of an arm. ``settings`` are this package's, and ``fault_tolerance`` TorchFT's."""

    folder: str
    flavor: str
    layers: int | None
    batch: int
    steps: int
    stub_flops: float
    has_graphs: bool = False
    is_peer: bool = False
    has_peer: bool = False
    settings: dict[str, Any] = {}
    fault_tolerance: dict[str, Any] = {}

    @property
    def text(self) -> str:
        """The folder of the text that TorchTitan's own loader reads."""
        return str(Path(self.folder).parent / "text")


class Measured(Struct, kw_only=True):
    """Rank 0's steps and its peak memory.

    Attributes:
        numbers: The trainer's number of each step.
        compute_s: From the start of each forward pass to the end of its optimizer step.
        gap_s: From there to the start of the next forward pass.
        save_bytes: The part of the host's and of the pinned memory that holds the copy for a save.
    """

    device: str
    parameters: int
    flops_per_token: int
    peak_flops: float
    numbers: list[int]
    compute_s: list[float]
    gap_s: list[float]
    device_bytes: int
    host_bytes: int
    pinned_bytes: int
    save_bytes: int
