"""A checkpoint that is saved just after the inner optimizer was reset loads, and training continues unchanged."""

import contextlib
import math
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from tests.helpers import checkpointed_island, tiny
from tests.helpers.forked_ranks import facts, run_cases
from tests.unit.compat.scenario import hub
from torchtitan_diloco.config.schema.run import RunConfig, SemiSyncConfig, TrainingConfig
from torchtitan_diloco.config.validation.consistency import agreement
from torchtitan_diloco.island.fault_injection import StepInjector, poison
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.titan.checkpoint.warm_start import names_in

NAN_AT, STEPS = 2 * checkpointed_island.EVERY, 4 * checkpointed_island.EVERY


def train(*, folder: str, options: dict[str, Any], nan: bool) -> dict[str, Any]:
    """Also a case of ``tests.helpers.forked_ranks``."""

    def after_step(_: float, parameters: Any) -> None:
        if nan and injector.call_count == NAN_AT:
            poison(parameters)

    with mock.patch.object(StepInjector, "after_step", side_effect=after_step) as injector:
        return checkpointed_island.on_ranks(folder=folder, steps=STEPS, options=options)


@contextlib.contextmanager
def network(method: str) -> Iterator[dict[str, Any]]:
    if method not in ("gossip", "decoupled"):
        yield {}
        return
    with hub("run", relay=Inbox() if method == "gossip" else None) as url:
        yield {"run_name": "run", "transport.kind": "hub", "transport.urls": [url]}


def copy_checkpoint(source: Path, step: int, target: Path) -> None:
    name = f"checkpoint/step-{step}"
    assert any(key.endswith("exp_avg_sq") for key in names_in(str(source / name)))
    shutil.copytree(source / name, target / name)


def on_one_rank(folder: Path, method: str, nan: bool, **options: Any) -> dict[str, Any]:
    with network(method) as transport, tiny.single_rank():
        options |= transport | {"method": method, "semi_sync.gossip.js_probe_every": 0}
        return train(folder=str(folder), options=options, nan=nan)


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize(
    "method, mode", [("diloco", "async"), ("local_sgd", "disabled"), ("gossip", "disabled")]
)
def test_neither_saving_nor_resuming_changes_the_run(tmp_path: Path, method: str, mode: str) -> None:
    unsaved = on_one_rank(tmp_path / "unsaved", method, nan=True, enable=False)
    whole = on_one_rank(tmp_path / "whole", method, nan=True, async_mode=mode)
    copy_checkpoint(tmp_path / "whole", NAN_AT, tmp_path / "resumed")
    resumed = on_one_rank(tmp_path / "resumed", method, nan=False)
    assert resumed["logged"] == whole["logged"][NAN_AT:]
    assert resumed["weights"] == whole["weights"] == unsaved["weights"]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_every_checkpoint_after_a_nan_loads_when_syncs_overlap(tmp_path: Path, method: str) -> None:
    options = {"semi_sync.fragments": 2, "semi_sync.overlap": 1, "metrics.log_freq": 1000}
    sync = SemiSyncConfig(method=method, sync_every=checkpointed_island.EVERY, fragments=2, overlap=1)
    options["agreement"] = agreement(RunConfig(semi_sync=sync, training=TrainingConfig(steps=STEPS)))
    on_one_rank(tmp_path, method, nan=True, interval=1, pace_step_seconds=0.2, **options)
    steps = [step for step in range(NAN_AT, STEPS) if (tmp_path / f"checkpoint/step-{step}").exists()]
    assert steps
    for step in steps:
        copy_checkpoint(tmp_path, step, tmp_path / str(step))
        resumed = on_one_rank(tmp_path / str(step), method, nan=False, **options)
        assert resumed["steps"] >= STEPS and math.isfinite(resumed["logged"][-1][0])


@pytest.mark.slow
def test_a_sharded_island_resumes_likewise(tmp_path: Path) -> None:
    case = {
        "call": "tests.unit.titan.checkpoint.test_empty_optimizer:train",
        "size": 2,
        "folder": str(tmp_path / "run"),
    }
    cases = {
        "whole": case | {"options": {}, "nan": True},
        "resumed": case | {"options": {"load_step": NAN_AT}, "nan": False},
    }
    run_cases(tmp_path, cases)
    whole, resumed = (facts(tmp_path, name)[0] for name in cases)
    assert resumed["logged"] == whole["logged"][NAN_AT:] and resumed["weights"] == whole["weights"]
