"""Step pacing and fault injection."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from torchtitan_diloco.island.fault_injection import StepInjector, poison
from torchtitan_diloco.store.folder import IslandPaths


def test_a_step_lasts_at_least_as_long_as_its_pace(monkeypatch: pytest.MonkeyPatch) -> None:
    sleeps: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: 10.0, sleep=sleeps.append)
    monkeypatch.setattr(f"{StepInjector.__module__}.time", clock)
    StepInjector(2.0, None).after_step(9.5, [])
    StepInjector(2.0, None).after_step(7.0, [])  # already longer than the pace
    assert sleeps == [1.5]


def test_one_value_of_each_parameter_becomes_nan_and_only_once(tmp_path: Path) -> None:
    weights = [torch.zeros(0), torch.zeros(2, 3), torch.zeros(4)]
    trial = StepInjector(0.0, tmp_path)
    trial.after_step(0.0, weights)
    assert all(bool(w.isfinite().all()) for w in weights)
    (tmp_path / IslandPaths.inject).write_text("nan\n")
    trial.after_step(0.0, weights)
    assert [int(w.isnan().sum()) for w in weights] == [0, 1, 1]
    for weight in weights:
        weight.zero_()
    trial.after_step(0.0, weights)
    assert all(bool(w.isfinite().all()) for w in weights)


def test_without_leave_nobody_plants_faults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path(IslandPaths.inject).write_text("nan\n")
    weights = [torch.zeros(2)]
    StepInjector(0.0, None).after_step(0.0, weights)
    assert bool(weights[0].isfinite().all())


def test_scalars_can_be_poisoned_and_nothing_at_all_is_no_fault() -> None:
    scalar = torch.zeros(())
    poison([scalar])
    assert bool(scalar.isnan())
    poison([])
