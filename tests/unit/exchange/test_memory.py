"""The simulated network's membership."""

from torchtitan_diloco.exchange.memory import MemoryNet, MemoryTransport
from torchtitan_diloco.exchange.peer.protocol import SlotProtocol
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.quorum import Member


def test_nobody_goes_back_to_a_membership_that_another_has_replaced() -> None:
    """Members learn of one after the other, so the last of them may hear of the older one later."""
    net = MemoryNet()
    for island in range(3):
        node = MemoryTransport(_merge, net, Member(island, "first"))
        node.protocol = SlotProtocol(node.me, _merge)
        net.nodes[island] = node
    net.renew()
    net.nodes.pop(0).leave("drain")
    net.renew()
    net.run(1.0)
    epochs = [node.protocol.epoch for node in net.nodes.values()]
    assert [epoch and len(epoch.members) for epoch in epochs] == [2, 2]


def _merge(*_: object) -> Merged:
    raise AssertionError("nobody has sent anything")
