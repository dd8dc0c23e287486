"""Costs counted on the simulator, and rules that only an accelerator has."""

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
Run = Callable[..., list[Any]]


@pytest.fixture
def on_two_ranks(simulator: dict[str, str], tmp_path: Path) -> Run:
    def run(function: Callable[..., Any], **arguments: Any) -> list[Any]:
        with mock.patch.dict(os.environ, simulator):
            run_cases(tmp_path, {"case": {"size": 2, "call": f"{HERE}:{function.__name__}", **arguments}})
        return facts(tmp_path, "case")

    return run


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


@pytest.mark.timeout(1800)  # eight runs
def test_steps_add_no_synchronization_and_slots_copy_each_shard_once(
    simulator: dict[str, str], tmp_path: Path
) -> None:
    counts = device_counts.measure(tmp_path, simulator)
    for name in device_counts.OUTER_LOOPS:
        if name != "large":  # each of its steps has a transfer, so its drains are counted below
            syncs = "host syncs per ordinary step"
            assert counts[name][syncs] == counts["torchtitan"][syncs] > 0
        # Decoupled slots follow the hub's clock, so the counted steps may hold a few more or fewer than ten.
        once = pytest.approx(1, abs=0.35 if name == "decoupled" else 0)
        # With two fragments in flight, the device's buffers cannot keep what was sent.
        uploads = 2 if name == "large" else once
        assert (counts[name]["shard copies to host"], counts[name]["shard copies to device"]) == (
            once,
            uploads,
        )
    for name in ("large", "decoupled"):
        assert counts[name]["shard copies on the training stream"] == 0
        assert counts[name]["drains per interval"] <= 2  # those of the check that the model learns
    assert 0 < counts["muon"]["collectives per matrix"] <= 2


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


def sum_of_uploads_beside_a_thread_that_pins() -> float:
    device = torch.device("sim", int(os.environ["LOCAL_RANK"]))
    torch.sim.set_device(device)
    ones = torch.ones(1, pin_memory=True)
    uploaded = torch.zeros(2000, device=device)
    other = torch.empty(1)

    def pin_repeatedly() -> None:
        torch.sim.set_device(device)
        for _ in range(200_000):
            torch.sim.cudart().cudaHostRegister(other.data_ptr(), other.nbytes, 0)
            torch.sim.cudart().cudaHostUnregister(other.data_ptr())

    with ThreadPoolExecutor(1) as thread:
        pinning = thread.submit(pin_repeatedly)
        for element in uploaded.split(1):
            element.copy_(ones, non_blocking=True)
        pinning.result()
    return uploaded.sum().item()


def test_the_simulator_does_not_deadlock_with_a_thread_that_holds_the_gil(on_two_ranks: Run) -> None:
    assert on_two_ranks(sum_of_uploads_beside_a_thread_that_pins) == [2000, 2000]
