"""The transfers between the model and the host on the simulator: their order, their costs, and faults planted in them."""

import importlib
import inspect
import os
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import torch
from torch import nn

from tests.helpers.forked_ranks import facts, run_cases
from torchtitan_diloco.config import state_size
from torchtitan_diloco.outer.fragments import balanced
from torchtitan_diloco.outer.kernels import buffer_pool

HERE = "tests.integration.accelerator.test_staging_rules"
STAGING, PINNED, SAVES, CLOCK = (
    "island.staging",
    "island.pinned",
    "titan.checkpoint.kept_copy",
    "island.device_clock",
)
WAIT = "self._module.current_stream().wait_event(buffer.used)"
FAULTS = {
    "a transfer ignores the training stream": (STAGING, f"{WAIT}\n            target.copy_", "target.copy_"),
    "a rebase ignores its upload": (STAGING, f"{WAIT}\n                readable", "readable"),
    "a download ignores the send's copy": (STAGING, "buffer.used = self._record()\n", "\n"),
    "an upload overwrites what a rebase reads": (STAGING, "buffer.used = done", "pass"),
    "a download is not awaited": (STAGING, "            wait()\n", ""),
    "a direct download is not awaited": (STAGING, "self._record().synchronize()", "pass"),
    "an upload's memory is reused": (STAGING, "self.transferred.synchronize()", "pass"),
    "a direct upload's memory is reused": (STAGING, "done.synchronize()", "pass"),
    "a thread waits on device 0": (STAGING, "device_index(device.index)", "device_index(None)"),
    "a thread pins on device 0": (
        PINNED,
        "_pinning, torch.accelerator.device_index(device.index)",
        "_pinning",
    ),
    "a save is not awaited": (SAVES, "torch.accelerator.current_stream().synchronize()", "pass"),
    "a save ignores the training stream": (
        SAVES,
        "local_shard(copy).copy_",
        "with torch.Stream(): local_shard(copy).copy_",
    ),
    "a loss is not awaited": (CLOCK, "self._copied.synchronize()", "pass"),
}
FRAGMENTS = 4
SIZE = 256


def module(name):
    return importlib.import_module(f"torchtitan_diloco.{name}")


def island(dtype=torch.float32, device="sim", count=FRAGMENTS):
    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    torch.manual_seed(0)
    weights = nn.ParameterList(torch.randn(SIZE).to(device, dtype) for _ in range(count)).requires_grad_(
        False
    )
    parameters = module("island.parameters").IslandParameters([weights], module("island.group").IslandGroup())
    return weights, parameters, balanced([*parameters.specs.values()], count)


def stream(weights, parameters, fragments, in_flight, alpha=0.0, ahead=True):
    """Send and rebase the fragments in turn for two intervals, with the host's work on another thread."""

    def merge(fragment, sent):
        anchor = buffer_pool.empty(fragment.numel)
        torch.mul(sent.flat(), 0.5, out=anchor)
        return parameters.distribute(fragment, anchor)

    pending = []
    with ThreadPoolExecutor(1) as host:
        for fragment in 2 * fragments:
            if ahead and len(pending) == in_flight:
                parameters.upload(pending[0][1], pending[0][2].result())
            torch._foreach_add_([*weights], 1.0)  # a step
            if len(pending) == in_flight:
                due, sent, result = pending.pop(0)
                parameters.rebase(due, sent, result.result(), alpha)
                result.result().flat().zero_()  # the pool reuses its memory
            sent = parameters.stage(fragment)
            pending.append((fragment, sent, host.submit(merge, fragment, sent)))
    return weights


def round_trips(*, fault):
    """Move values as slots, validations, saves and the guard do. Return what went wrong, or ""."""
    buffer_pool.SMALL = 64  # so that these tiny fragments are pinned as large ones are
    if fault:
        place, old, new = FAULTS[fault]
        source = inspect.getsource(module(place))
        assert source.count(old) == 1, f"update the fault {fault!r}"
        exec(source.replace(old, new), vars(module(place)))
        importlib.reload(module("island.parameters"))

    def values(device, has_buffers, in_flight, ahead):
        weights, parameters, fragments = island(device=device)
        if has_buffers:
            parameters.add_device_buffers(fragments)
        stream(weights, parameters, fragments, in_flight, ahead=ahead)
        saved = [parameters.stage(fragment) for fragment in fragments]
        seen = torch.cat([staged.flat() for staged in saved]).tolist()
        for fragment, staged in zip(fragments, reversed(saved), strict=True):
            parameters.load(fragment, parameters.distribute(fragment, staged.flat()))
        seen += module(SAVES).KeptCopy().stage({"weight": weights[0].add_(1)})["weight"].tolist()
        return [*seen, float(module(CLOCK).Readback(weights[0][0] + 1))]

    try:
        for case in [(True, 1, False), (True, 2, False), (True, 2, True), (False, 2, False)]:
            # The simulator has no other way to be a lone rank on its second device.
            with mock.patch("torch.distributed.is_initialized", return_value=False):
                if values("sim", *case) != values("cpu", *case):
                    return f"wrong values with {case}"
    except RuntimeError as error:
        return str(error)
    return ""


def test_the_transfers_are_in_order_and_every_missing_wait_is_caught(simulator, tmp_path):
    call = {"size": 2, "call": f"{HERE}:round_trips"}
    with mock.patch.dict(os.environ, simulator):
        run_cases(tmp_path, {fault or "intact": {**call, "fault": fault} for fault in ["", *FAULTS]})
    assert facts(tmp_path, "intact") == ["", ""]
    found = {fault: facts(tmp_path, fault)[1] for fault in FAULTS}
    assert [
        fault for fault in FAULTS if not found[fault].startswith(("simulator violation", "wrong values"))
    ] == []


def costs(*, dtype, alpha, count, in_flight):
    """Stream with device buffers and on the CPU. Count in float32 fragments."""
    state_size.SMALL_BUFFERS = 0  # as for a large model
    weights, parameters, fragments = island(getattr(torch, dtype), count=count)
    before = torch.sim.counters()
    parameters.add_device_buffers(fragments)
    stream(weights, parameters, fragments, in_flight, alpha, ahead=False)
    added = torch.sim.counters() - before
    expected = stream(*island(getattr(torch, dtype), "cpu", count), in_flight, alpha)
    rebases = 2 * count - in_flight
    return {
        "same bits": all(
            torch.equal(mine.cpu(), theirs) for mine, theirs in zip(weights, expected, strict=True)
        ),
        "device memory": added["allocated_bytes"] / (4 * SIZE),
        "uploads": round(added["bytes_to_device"] / (4 * SIZE) / rebases),
        "beside training": not added["bytes_on_default_stream"],
    }


def test_two_fragments_of_device_memory_keep_all_transfers_off_the_training_stream(simulator, tmp_path):
    expected = {
        ("float32", 0.0, 10, 1): (2, 1, True),
        ("float32", 0.3, 10, 2): (2, 2, True),
        ("bfloat16", 0.3, 10, 2): (2, 2, True),
        ("float32", 0.0, 2, 1): (1, 1, False),
        ("float32", 0.3, 1, 1): (0, 2, False),
    }
    names = ("dtype", "alpha", "count", "in_flight")
    cases = {
        str(case): {"size": 1, "call": f"{HERE}:costs", **dict(zip(names, case, strict=True))}
        for case in expected
    }
    with mock.patch.dict(os.environ, simulator):
        run_cases(tmp_path, cases)
    for case, counts in expected.items():
        (found,) = facts(tmp_path, str(case))
        assert tuple(found.values()) == (True, *counts), (case, found)
