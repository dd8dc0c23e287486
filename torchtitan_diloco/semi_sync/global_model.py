"""Temporarily load a method's global parameters into the island's model."""

from collections.abc import Iterator
from contextlib import contextmanager

from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop


@contextmanager
def global_model(method: SemiSync, setup: Setup, reach: float = 0.0) -> Iterator[None]:
    """Hold the global parameters inside the context, and restore the local ones exactly on exit. Call on all ranks.

    Each rank keeps its own shards in host memory meanwhile, so neither the GPUs nor the gateway hold a second model.
    With ``reach``, the parameters move that many times the way from the global to the local ones.
    """
    assert setup.replica is not None
    fragments = method.global_parameters()
    setup.replica.reshard()
    shards = setup.replica.tensors(moments=False) if fragments else []
    saved = [shard.to("cpu", copy=True) for shard in shards]
    load = method.loop.data_path.load if isinstance(method, OuterLoop) else setup.parameters.scatter
    try:
        with setup.replica.masters.left_alone():
            for fragment, values in fragments:
                load(fragment, values)
        for shard, local in zip(shards, saved, strict=True):
            if reach and shard.is_floating_point():
                shard.lerp_(local.to(shard.device), reach)
        # Wait for the scatter here, since model collectives have a short timeout.
        setup.group.any(flag=False)
        yield
    finally:
        setup.replica.reshard()
        for shard, local in zip(shards, saved, strict=True):
            shard.copy_(local)
