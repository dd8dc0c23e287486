"""Build recipes as the trainer does, on 64 fake ranks and the meta device, and write their sizes to sizes.json."""

import json
import multiprocessing
import sys
from functools import cache
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.tensor import DeviceMesh
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.island.parameters import canonical_tensors
from torchtitan_diloco.island.sharding import Box, Layout, Report
from torchtitan_diloco.semi_sync.partition import partition

WORLD = 64
WITHOUT_INPUTS = [
    "--model.hf_assets_path=bundled:bpe2048",
    "--data.sources=[]",
    "--stages=[]",
    "--data.assignment=shards",
    "--data.held_out=0",
    "--validation.enable=false",
    "--metrics.enable_tensorboard=false",
]


class Built(Exception):
    """Carries the sharded model out of the trainer before it allocates memory."""


def stop(model, **_):
    raise Built(model)


def become(rank):
    if dist.is_initialized():
        dist.destroy_process_group()
    dist.init_process_group("fake", rank=rank, world_size=WORLD)


def report(tensors, rank):
    become(rank)
    mesh = cache(lambda first: DeviceMesh("cpu", first.mesh))
    locate = cache(compute_local_shape_and_global_offset)
    holdings = {}
    for name, tensor in tensors.items():
        shape, offset = locate(tensor.shape, mesh(tensor.device_mesh), tensor.placements)
        holdings[name] = tuple(tensor.shape), tensor.dtype, Box(tuple(offset), tuple(shape))
    return Report.of(holdings)


def build(recipe):
    resolved = load_config(recipe, ["--island.id=0", *WITHOUT_INPUTS])
    config = trainer_config(resolved)
    try:
        with (
            mock.patch.object(torch.nn.Module, "to_empty", stop),
            mock.patch.object(type(config.dataloader), "build"),
        ):
            config.build()
    except Built as built:
        return resolved.config, dict(canonical_tensors(built.args))


def sizes(recipe):
    become(0)
    config, tensors = build(recipe)
    assert all(tensor.is_meta for tensor in tensors.values())
    shard = sum(tensor.to_local().numel() for tensor in tensors.values())
    layout = Layout.of([report(tensors, rank) for rank in range(WORLD)])
    assert not layout.problems, layout.problems
    fragments = partition(config.semi_sync, list(layout.specs.values()))
    return {"shard": shard, "fragments": [fragment.numel for fragment in fragments]}


if __name__ == "__main__":
    # One process per recipe: DTensor caches meshes, and FSDP rejects those of an earlier model.
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        Path("sizes.json").write_text(json.dumps(pool.map(sizes, sys.argv[1:], chunksize=1)))
