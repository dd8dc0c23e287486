"""A job that was given GPUs does not fall back to the CPU."""

import warnings
from pathlib import Path

import pytest
import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island import accelerator

ALLOCATIONS = {
    "SLURM_GPUS_ON_NODE": "4",
    **dict.fromkeys(("SLURM_JOB_GPUS", "SLURM_STEP_GPUS", *accelerator.VISIBLE), "0"),
}


@pytest.fixture(autouse=True)
def old_driver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_available() -> bool:
        warnings.warn("CUDA initialization: driver too old (found version 12020)", stacklevel=1)
        return False

    for name in ALLOCATIONS:
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "version").write_text("NVRM version: NVIDIA UNIX x86_64 Kernel Module  535.54.03\n")
    monkeypatch.setattr(accelerator, "DRIVERS", [("NVIDIA", tmp_path / "version")])
    monkeypatch.setattr(torch.accelerator, "is_available", is_available)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.version, "hip", None)


def refusal() -> str:
    try:
        accelerator.require_allocated_gpus()
    except UserError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("name", ALLOCATIONS)
def test_the_error_names_the_driver_and_torch_versions(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, ALLOCATIONS[name])
    for part in (name, f"torch {torch.__version__}", "CUDA 13.0", "NVIDIA driver 535.54.03", "12020"):
        assert part in refusal()
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    assert refusal() == ""


@pytest.mark.parametrize(
    "variables", [{}, {"SLURM_GPUS_ON_NODE": "0"}, ALLOCATIONS | {"CUDA_VISIBLE_DEVICES": ""}]
)
def test_a_job_with_no_or_hidden_gpus_may_use_the_cpu(
    variables: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert refusal() == ""
