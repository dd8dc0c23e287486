"""With a Lighthouse, the merge reads an island's own payload where its gateways have kept it."""

from unittest import mock

import torch

from torchtitan_diloco.exchange.peer.messages import Announce, Epoch
from torchtitan_diloco.exchange.peer.protocol import SlotProtocol
from torchtitan_diloco.outer.quorum import Header, Member

MEMBERS = (Member(0, "x"), Member(1, "x"))


def header(island):
    return Header(island, 0, 0, 0, "", "", 0, 4, 40, True, {f"a/{island}": 4}, {}, {"a": "0-4"}, False)


def test_rank_0s_copy_is_sent_and_the_original_is_merged():
    original, copy, peers = torch.zeros(3, 8, dtype=torch.uint8)
    merge = mock.Mock(needs_owners=False, return_value=(mock.Mock(), [0.5, 0.5]))
    protocol = SlotProtocol(MEMBERS[0], merge)
    protocol.enter(Epoch("first", MEMBERS))
    protocol.offer(header(0), copy, mock.Mock(), original)
    (transfer,) = protocol.receive(MEMBERS[1], Announce("first", 0, 1, 0, header(1)))
    assert transfer.sends[1] is copy
    protocol.bulk_done(transfer.attempt, {0: copy, 1: peers})
    own, other = merge.call_args.args[1]
    assert own.payload is original and other.payload is peers
