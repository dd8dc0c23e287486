"""Costs counted on the simulator, and faults planted in the staging code."""

import importlib
import inspect
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn

from harness import device_counts
from tests.helpers import checkpointed_island, tiny
from tests.helpers.forked_ranks import facts, run_cases
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.outer.fragments import balanced

HERE = "tests.integration.accelerator.test_device_rules"
FAULTS = {
    "fetch ignores the training stream": ("island.staging", "self._stream.wait_stream(training)", "pass"),
    "fetch is not awaited": ("island.staging", "(copied)\n        copied.synchronize()", "(copied)"),
    "fetch awaits the wrong stream": ("island.staging", "record(self._stream)", "record(training)"),
    "push is not awaited": ("island.staging", "if self.staged:", "if False:"),
    "a thread pins on device 0": ("island.staging", "device_index(self._index)", "device_index(None)"),
    "save is not awaited": ("island.staging", "if self._pinned:", "if False:"),
    "save ignores the training stream": (
        "island.staging",
        "local_shard(copy).copy_",
        "with torch.Stream(): local_shard(copy).copy_",
    ),
}
Run = Callable[..., list[Any]]


@pytest.fixture
def on_two_ranks(simulator: dict[str, str], tmp_path: Path) -> Run:
    def run(function: Callable[..., Any], **arguments: Any) -> list[Any]:
        with mock.patch.dict(os.environ, simulator):
            run_cases(tmp_path, {"case": {"size": 2, "call": f"{HERE}:{function.__name__}", **arguments}})
        return facts(tmp_path, "case")

    return run


def staged_round_trips(*, fault: str) -> str:
    """Move values through both stagers, as slots and saves do. Return what went wrong, or ""."""
    from torchtitan_diloco.island import staging as stagers

    if fault:
        place, old, new = FAULTS[fault]
        module = importlib.import_module(f"torchtitan_diloco.{place}")
        source = inspect.getsource(module)
        assert source.count(old) == 1, f"update the fault {fault!r}"
        exec(source.replace(old, new), vars(module))
    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    weights = torch.zeros(4, device="sim")
    staging, stager = stagers.Staging(weights.device), stagers.KeptCopy(pinned=True)
    try:
        host = ThreadPoolExecutor(1).submit(staging.allocate, 4).result()
        with staging.pushing():
            weights.copy_(host.fill_(1), non_blocking=True)
        host.zero_()
        weights += 1
        with staging.fetching():
            host.copy_(weights, non_blocking=True)
        seen = host.tolist() + stager.stage({"weights": weights.add_(1)})["weights"].tolist()
    except RuntimeError as error:
        return str(error)
    return "" if seen == [2] * 4 + [3] * 4 else f"wrong values: {seen}"


def test_the_staging_code_is_right_and_every_planted_fault_is_caught(
    simulator: dict[str, str], tmp_path: Path
) -> None:
    cases = {
        fault or "intact": {"size": 2, "call": f"{HERE}:staged_round_trips", "fault": fault}
        for fault in ["", *FAULTS]
    }
    with mock.patch.dict(os.environ, simulator):
        run_cases(tmp_path, cases)
    assert facts(tmp_path, "intact") == ["", ""]
    for fault in FAULTS:
        assert facts(tmp_path, fault)[1].startswith(("simulator violation", "wrong values")), fault


def save_and_load_on_a_slow_disk(*, folder: str) -> int:
    def slowed(call: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *arguments: time.sleep(4 * dist.get_rank()) or call(*arguments)

    dcp.FileSystemWriter.write_data = slowed(dcp.FileSystemWriter.write_data)
    dcp.FileSystemReader.read_data = slowed(dcp.FileSystemReader.read_data)
    trainer = tiny.build_trainer(checkpointed_island.config_of(Path(folder), 1, "none"))
    tiny.train_steps(trainer, 1)
    dist.group.WORLD.set_timeout(timedelta(seconds=2))
    trainer.checkpointer.save(1, last_step=True)
    trainer.step = 0
    trainer.checkpointer.load()
    return trainer.step


def test_a_slow_disk_is_not_subject_to_the_training_timeout(on_two_ranks: Run, tmp_path: Path) -> None:
    assert on_two_ranks(save_and_load_on_a_slow_disk, folder=str(tmp_path)) == [1, 1]


def share_of_the_state_dict(*, folder: str) -> float:
    state = (
        tiny.build_trainer(checkpointed_island.config_of(Path(folder), 1, "none"))
        .checkpointer.states["model"]
        .state_dict()
    )
    return max(tensor.to_local().untyped_storage().nbytes() / tensor.nbytes for tensor in state.values())


def test_no_rank_keeps_whole_qkv_weights(on_two_ranks: Run, tmp_path: Path) -> None:
    assert on_two_ranks(share_of_the_state_dict, folder=str(tmp_path)) == [0.5, 0.5]


@pytest.mark.timeout(1800)  # six runs
def test_steps_add_no_synchronization_and_slots_copy_each_shard_once(
    simulator: dict[str, str], tmp_path: Path
) -> None:
    counts = device_counts.measure(tmp_path, simulator)
    for name in device_counts.OUTER_LOOPS:
        assert (
            counts[name]["host syncs per ordinary step"]
            == counts["torchtitan"]["host syncs per ordinary step"]
            > 0
        )
        # Decoupled slots follow the hub's clock, so the counted steps may hold a few more or fewer than ten.
        once = pytest.approx(1, abs=0.35 if name == "decoupled" else 0)
        assert (counts[name]["shard copies to host"], counts[name]["shard copies to device"]) == (once, once)
    assert 0 < counts["muon"]["collectives per matrix"] <= 2


def rebase_fragments(*, dtype: str, alpha: float, count: int) -> dict[str, Any]:
    """Send all fragments, train and rebase them, without and then with device copies. Count in fragments."""
    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    results = []
    for stage in (IslandParameters.stage, IslandParameters.stage_for_rebase):
        torch.manual_seed(0)
        weights = nn.ParameterList(torch.randn(8, 16).to("sim", getattr(torch, dtype)) for _ in range(count))
        weights.requires_grad_(False)
        parameters = IslandParameters([weights], IslandGroup())
        fragments = balanced([*parameters.specs.values()], count)
        allocated = torch.sim.counters()["allocated_bytes"]
        sent = [stage(parameters, fragment) for fragment in fragments]
        kept = torch.sim.counters()["allocated_bytes"] - allocated
        torch._foreach_add_([*weights], [torch.randn(8, 16).to(weight) for weight in weights])
        before, uploads = torch.sim.counters(), []
        for fragment, old in zip(fragments, sent, strict=True):
            new = parameters.distribute(fragment, torch.randn(fragment.numel))
            parameters.rebase(fragment, old, new, alpha)
            uploads.append((torch.sim.counters() - before)["bytes_to_device"] / (4 * fragment.numel))
            before = torch.sim.counters()
        assert before["allocated_bytes"] == allocated
        results.append(torch.cat([weight.cpu() for weight in weights]))
    return {"same bits": torch.equal(*results), "kept": kept / weights[0].nbytes, "uploads": uploads}


def test_a_rebase_uploads_only_the_anchor_if_the_sent_values_stayed_on_the_device(
    simulator: dict[str, str], tmp_path: Path
) -> None:
    uploads = {
        ("float32", 0.0, 6): [1, 1, 2, 2, 2, 2],
        ("bfloat16", 0.3, 2): [1, 2],
        ("float32", 0.3, 1): [2],
    }
    call = {"size": 1, "call": f"{HERE}:rebase_fragments"}
    cases = {str(n): {**call, "dtype": dtype, "alpha": alpha, "count": n} for dtype, alpha, n in uploads}
    with mock.patch.dict(os.environ, simulator):
        run_cases(tmp_path, cases)
    for name, expected in zip(cases, uploads.values(), strict=True):
        assert facts(tmp_path, name) == [{"same bits": True, "kept": expected.count(1), "uploads": expected}]


def devices_of_an_offloaded_model() -> list[str]:
    """With CPU offload, parameters are on the host, but trained buffers such as the expert bias are on the device."""
    model = nn.Linear(2, 2, bias=False)
    model.register_buffer("expert_bias", torch.ones(2, device="sim"))
    parameters = IslandParameters([model], IslandGroup())
    (fragment,) = balanced([*parameters.specs.values()], 1)
    parameters.scatter(fragment, torch.arange(6.0))
    parts = [part for _, part in parameters.present(fragment).parts(slice(0, 6))]
    assert torch.cat([part.cpu() for part in parts]).tolist() == [0, 1, 2, 3, 4, 5]
    return sorted({part.device.type for part in parts})


def test_the_outer_loop_gets_host_tensors_from_an_offloaded_model(
    simulator: dict[str, str], tmp_path: Path
) -> None:
    with mock.patch.dict(os.environ, simulator):
        run_cases(tmp_path, {"case": {"size": 1, "call": f"{HERE}:devices_of_an_offloaded_model"}})
    assert facts(tmp_path, "case") == [["cpu"]]
