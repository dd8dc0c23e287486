"""Shard assignment across committed and failed slots."""

from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn

from tests.helpers.methods import method_of
from tests.helpers.schedules import Feed, Schedule, source
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.data.auditing.ledger import Ledger, read_reading
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.memory import MemoryNet, MemoryTransport
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.data.assignment import DataAssignment


def test_an_island_that_only_missed_failed_slots_continues_where_it_was_reading(tmp_path: Path) -> None:
    """Its weights were trained on what it has read: read again, those samples would count twice and be accounted once."""
    fragments = whole_model([TensorSpec("w", (2,), torch.float32)])
    outer = OuterState.found(fragments, OuterSGD(1.0, 0.0, False), [torch.zeros(2)])
    feed, ledger = Feed([source("a", 20, shards=1)], 4, 0), Ledger(tmp_path, 0)
    share = DataAssignment(feed, ledger, IslandGroup(), 0)
    share.enter(outer, (0,), healed=False)
    feed.next_batch()
    share.stepped(outer)
    before = feed.positions()
    assert list(before.values()) == [4]

    outer.slot = 3  # slots 0 to 2 had failed when it asked where the run stands
    share.enter(outer, (0,), healed=False)
    assert feed.positions() == before
    assert share.header(outer)["positions"] == before
    reading = read_reading(tmp_path / "reading.json")
    assert reading is not None and list(reading["streams"].values()) == [[0, 4]]

    share.enter(outer, (0,), healed=True)  # weights of another island: what it read is not in them
    assert list(feed.positions().values()) == [0]
    ledger.close()


def test_an_island_for_which_nothing_is_left_is_refused_where_shards_stay(tmp_path: Path) -> None:
    """It would have listened to the end of the run."""
    config = SemiSyncConfig(num_islands=2, sync_every=4, fragments=2)
    feed, transport = Feed([source("a", 80, shards=64)], 4, 2), partial(MemoryTransport, net=MemoryNet())
    method = method_of(nn.Linear(3, 2), config, tmp_path, transport, island=2, feed=feed)
    with pytest.raises(
        UserError, match=r"^data.sources: island 2 has nothing to read: .* modulo .*num_islands \(2\)"
    ):
        method.join(0)


def test_a_run_of_an_earlier_version_continues_with_the_shards_that_its_islands_read(tmp_path: Path) -> None:
    """They left every eighth to nobody, and did not write down how many islands there were."""
    whole = [source("a", 200, shards=16)]
    run = Schedule(tmp_path, [whole, whole], seed=1, slots=3, calm=True, fragments=2)
    run.run()
    run.close()
    kept = {}
    for island, ((description, _), positions, *_) in run.checkpoints.items():
        del description["own"]["founders"]
        for name in [name for name in positions if name.endswith(("/0", "/8"))]:
            del positions[name]
        kept[island] = set(positions)
    again = Schedule(tmp_path, [whole, whole], seed=2, slots=6, calm=True, fragments=2, before=run)
    again.run()
    again.close()
    assert again.finished()
    assert {island: set(actor.feed.positions()) for island, actor in again.actors.items()} == kept
