"""The rates of ``selftest`` leave out the bytes that stay inside a node."""

import pytest
import torch

from torchtitan_diloco.island.fabric_probe import Collectives


@pytest.mark.parametrize(
    "per_node, expected", [(4, [0, 0, 0, 0]), (2, [40, 80, 60, 80]), (1, [60, 120, 60, 120])]
)
def test_only_bytes_between_nodes_count(per_node: int, expected: list[int]) -> None:
    built = Collectives(rank=0, size=4, per_node=per_node, shard=10, device=torch.device("cpu"))
    collectives = [built.all_gather(), built.reduce_scatter(), built.all_to_all(), built.gather()]
    assert [collective.node_bytes for collective in collectives] == expected
