"""A branch of a gossip run combines the states of its islands."""

from types import SimpleNamespace

import pytest
import torch

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.outer.gossip import blocks_of
from torchtitan_diloco.semi_sync.methods.gossip.state import GossipState, Mix2Plan
from torchtitan_diloco.store.branch_point import RECORD, BranchPoint
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.titan.checkpoint.branch import load_global_model


@pytest.mark.parametrize(("other_round", "weight", "position"), [(2, 4.0, 11), (3, 1.0, 10)])
def test_gossip_anchors_of_the_same_round_are_averaged(other_round, weight, position, tmp_path):
    model, group = torch.nn.Sequential(torch.nn.Linear(3, 2)), IslandGroup(60)
    parameters = IslandParameters([model], group)
    blocks = blocks_of(parameters.specs.values())
    for island, (step, round_, value, tokens) in enumerate([(10, 2, 1.0, 1), (20, other_round, 5.0, 3)]):
        anchor = {name: torch.full((block.numel,), value) for name, block in blocks.items()}
        state = GossipState(blocks, Mix2Plan(0, False, []), round_, anchor, anchor_counts=(1, tokens))
        described, tensors = state.snapshot()
        description = {
            "gossip": described,
            "data": ["", {f"a/{island}": 10 + island}],
            "settings": {"semi_sync.num_islands": 2},
            RECORD: {"order": {"seed": 0, "shards": 2, "sources": {}}},
        }
        folder = tmp_path / f"island-{island}" / "checkpoint" / f"step-{step}"
        files = OuterParts().write(folder, (description, tensors))
        write_marker(folder, CommitMarker(step=step, number=0, files=files, states=()))
    point = BranchPoint.read(tmp_path / "island-0" / "checkpoint" / "step-10")
    assert (
        load_global_model(point, SimpleNamespace(parameters=parameters, group=group, config=SemiSyncConfig()))
        == []
    )
    assert all(bool((tensor == weight).all()) for tensor in model.parameters())
    assert point.positions()[0] == {"a/0": 10, "a/1": position}
    assert any("1 other island(s) is not here" in warning for warning in point.warnings()) == (
        other_round == 3
    )
