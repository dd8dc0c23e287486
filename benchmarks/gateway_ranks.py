"""The four ranks of ``gateway_memory``."""

import gc
import json
import os
import re
import sys
import time
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from torchtitan_diloco.config.parsing.toml_text import flatten
from torchtitan_diloco.config.schema.diloco import (
    CodecConfig,
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.exchange import find_transport, make_transport
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters, local_part
from torchtitan_diloco.semi_sync import Setup, make_method
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.outer_state import OuterParts

RANKS, FRAGMENTS, LAYERS = 4, 4, 16
WARM_UP, STEPS, NEVER = 6, 12, 1000


def build(model: nn.Module, phase: str, url: str, gateways: int) -> Any:
    config = SemiSyncConfig(
        sync_every=FRAGMENTS, fragments=FRAGMENTS, overlap=1, codec=CodecConfig(wire="fp4_e3m0")
    )
    group = IslandGroup()
    link = TransportConfig(kind="hub", urls=[url]) if "://" in url else TransportConfig(kind="spool", dir=url)
    setup = Setup(
        config=config,
        steps=NEVER,
        island=0,
        incarnation=phase,
        started=time.time(),
        run_id="run",
        group=group,
        parameters=IslandParameters([model], group),
        trace=Trace(Path("island") if group.is_gateway else None, 0, phase),
        drain=DrainFlag(),
        make_transport=partial(make_transport, IslandConfig(), LighthouseConfig(), link),
        settings=dict(flatten(asdict(config), "semi_sync.")) | {"training.steps": NEVER},
        gateways=gateways,
        background=True,
    )
    return make_method(setup)


def memory(field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[0])


def reset_peak() -> None:
    Path("/proc/self/clear_refs").write_text("5")


def timed(call: Any) -> float:
    dist.barrier()
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def copy_limit(shards: list[torch.Tensor]) -> list[float]:
    """Time one copy of a fragment's shards each way, on all ranks at once."""
    fragments = [shards[first::FRAGMENTS] for first in range(FRAGMENTS)]
    out, back = ([shard.clone() for shard in fragments[0]] for _ in range(2))
    return [
        timed(partial(torch._foreach_copy_, [*fragments[i - 1], *out], [*back, *fragments[i]]))
        for i in range(FRAGMENTS)
    ]


def train(method: Any, shards: list[torch.Tensor], step_s: float) -> list[float]:
    method.join(0)
    blocked = []
    for step in range(1, STEPS + 1):
        time.sleep(step_s)
        for shard in shards:
            shard[0] += 1e-3
        blocked.append(timed(partial(method.after_inner_step, step, 1)))
        if step == WARM_UP:
            if method.loop.group.is_gateway:
                OuterParts().write(Path("checkpoint"), method.state())
            reset_peak()
    time.sleep(step_s)
    return blocked[WARM_UP:]


def rejoin(method: Any) -> None:
    method.restore(*OuterParts().read(Path("checkpoint"), method.loop.group.is_gateway, method.allocate))
    assert method.join(WARM_UP) > WARM_UP


def run_rank(rank: int, phase: str, url: str, millions: int, gateways: int) -> None:
    dist.init_process_group(
        "gloo", store=dist.FileStore(f"{phase}.store", RANKS), rank=rank, world_size=RANKS
    )
    width = round((millions * 1e6 / LAYERS) ** 0.5 / 32) * 32
    with torch.device("meta"):
        layers = nn.ModuleList(nn.Linear(width, width, bias=False) for _ in range(LAYERS))
    for layer in layers:
        fully_shard(layer, mesh=init_device_mesh("cpu", (RANKS,)))
    model = nn.ModuleDict({"layers": layers}).to_empty(device="cpu")
    shards = [local_part(parameter).uniform_() for parameter in model.parameters()]
    result: dict[str, Any] = {"parameters": LAYERS * width**2, "copies_s": copy_limit(shards)}
    method = build(model, phase, url, gateways)
    gc.collect()
    gc.disable()  # as in TorchTitan
    before, libraries = memory("VmRSS"), memory("RssFile")
    reset_peak()
    if phase == "train":
        result["blocked_s"] = train(method, shards, 0.25 + millions / 120)
    else:
        rejoin(method)
    dist.barrier()
    result["peak"] = memory("VmHWM") - before - (memory("RssFile") - libraries)
    Path(f"{phase}-{rank}.json").write_text(json.dumps(result))
    method.leave("done")
    os._exit(0)


if __name__ == "__main__":
    find_transport("hub")
    IslandParameters([nn.Linear(1, 1)], IslandGroup())  # import everything once, before the fork
    for phase in ("train", "rejoin"):
        arguments = (phase, sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
        torch.multiprocessing.start_processes(run_rank, arguments, RANKS, start_method="fork")
