"""The production method on a model that the test updates manually: one single-rank island, on any transport."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch import nn

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.semi_sync import Setup, make_method
from torchtitan_diloco.semi_sync.data.assignment import SampleFeed
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo
from torchtitan_diloco.store.events import Trace


def method_of(
    model: nn.Module,
    config: SemiSyncConfig,
    folder: Path,
    make_transport: Callable[..., Any],
    *,
    island: int = 0,
    steps: int = 1000,
    sync_every: int | None = None,
    incarnation: str = "first",
    started: float = 0.0,
    run_id: str = "run",
    dump: bool = False,
    feed: SampleFeed | None = None,
    **setup: Any,
) -> DiLoCo:
    """Build a method that has not joined yet. Events and, with ``dump``, sent payloads go to ``folder/island-<id>``."""
    group = IslandGroup()
    own = folder / f"island-{island}"
    method = make_method(
        Setup(
            config=config,
            steps=steps,
            sync_every=sync_every,
            island=island,
            incarnation=incarnation,
            started=started,
            run_id=run_id,
            group=group,
            parameters=IslandParameters([model], group),
            trace=Trace(own, island, incarnation),
            drain=DrainFlag(),
            make_transport=make_transport,
            feed=feed,
            dump_sends=own / "sends" if dump else None,
            **setup,
        )
    )
    assert isinstance(method, DiLoCo)
    return method
