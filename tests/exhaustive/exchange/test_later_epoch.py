"""Islands receive a new epoch at different times; late messages and those of departed members are ignored."""

from dataclasses import replace

import torch

from tests.exhaustive.exchange.simulation import founded, fragments_of
from torchtitan_diloco.config.schema.diloco import CodecConfig, MergeConfig
from torchtitan_diloco.exchange.peer.messages import (
    Abandon,
    Announce,
    Answer,
    Confirm,
    Effect,
    Epoch,
    Finished,
    Renew,
    Send,
    Transfer,
)
from torchtitan_diloco.exchange.peer.protocol import SlotProtocol
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.semi_sync.compression import Compressor

MEMBERS = tuple(Member(island, "x") for island in range(2))
FIRST, SECOND = Epoch("first", MEMBERS), Epoch("second", MEMBERS)


def header(island: int) -> Header:
    return Header(island, 0, 0, 0, "", "", 0, 4, 40, True, {f"a/{island}": 4}, {}, {"a": "0-4"}, False)


def in_its_bulk() -> SlotProtocol:
    """Island 0 in the bulk of slot 0 under the first epoch, which island 1 has announced to it."""
    wire = Compressor(CodecConfig(), MergeConfig(), fragments_of(1), "run", 0)
    protocol = SlotProtocol(MEMBERS[0], wire.merge)
    protocol.enter(FIRST)
    payload = torch.zeros(fragments_of(1)[0].numel).view(torch.uint8)
    protocol.offer(header(0), payload, founded(1).outer_step(0, 0))
    effects = protocol.receive(MEMBERS[1], Announce("first", 0, 1, 0, header(1)))
    assert [type(effect) for effect in effects] == [Transfer]
    return protocol


def left_for_the_second() -> SlotProtocol:
    protocol = in_its_bulk()
    effects = protocol.receive(MEMBERS[1], Announce("second", 0, 2, 0, header(1)))
    assert [type(effect) for effect in effects] == [Abandon]  # and no epoch beyond the second is asked for
    return protocol


def test_the_epoch_that_another_member_is_in_already_is_waited_for() -> None:
    protocol = left_for_the_second()
    assert protocol.tick() == []
    effects = protocol.enter(SECOND)
    assert [type(effect) for effect in effects] == [Send, Transfer]


def test_an_epoch_that_never_comes_is_requested_again() -> None:
    """The view that the other member had was gone again before this island saw it, and so may be its request."""
    protocol = left_for_the_second()
    assert [protocol.tick() for _ in range(3)] == [[], [Renew()], [Renew()]]
    assert [type(effect) for effect in protocol.enter(Epoch("third", MEMBERS))] == [Send]
    assert Renew() not in protocol.tick()


def test_what_a_member_that_is_gone_has_known_counts_for_nothing() -> None:
    """Its late answer once took an island out of an attempt in which the others waited for it, for ever."""
    protocol = in_its_bulk()
    assert protocol.receive(Member(1, "before"), Answer("older", 0, "behind")) == []
    assert protocol.receive(Member(1, "before"), Answer("older", 0, "failed")) == []


def test_an_island_that_is_behind_reports_it_to_those_in_the_transfer_with_it() -> None:
    protocol = in_its_bulk()
    abandon, told, asked, finished = protocol.receive(MEMBERS[1], Answer("older", 0, "behind"))
    assert abandon == Abandon((0, "first"))
    assert told == Send(MEMBERS[1], Confirm("first", 0, None, "island is behind"))
    assert asked == Renew(), "the lowest does, for those who go on"
    assert isinstance(finished, Finished) and finished.outcome.status == "behind"


def tried_again(protocol: SlotProtocol, epoch: str, other: Member = MEMBERS[1]) -> None:
    """A new epoch, under which the other member announces the slot as well."""
    protocol.enter(Epoch(epoch, (MEMBERS[0], other)))
    effects = protocol.receive(other, Announce(epoch, 0, 1, 0, header(1)))
    assert [type(effect) for effect in effects] == [Transfer]


def broken(protocol: SlotProtocol) -> list[Effect]:
    """Its bulk has ended early."""
    attempt = protocol.offers[0].attempt
    assert attempt is not None
    told, abandon, *then = protocol.bulk_failed(attempt, "connection reset")
    assert isinstance(told, Send) and told.message == Confirm(attempt[1], 0, None, "connection reset")
    assert abandon == Abandon(attempt)
    return then


def test_a_slot_has_three_tries_among_the_same_members_whatever_changes_of_membership_have_ended() -> None:
    protocol = in_its_bulk()
    for start in range(5):  # the other member dies in the middle of it, and comes back
        assert broken(protocol) == [Renew()]
        tried_again(protocol, f"start-{start}", other := Member(1, f"start-{start}"))
    for newer in range(5):  # a new epoch comes, for whatever reason
        tried_again(protocol, f"newer-{newer}", other)
    for broke in range(2):
        assert broken(protocol) == [Renew()]
        tried_again(protocol, f"broke-{broke}", other)
    (finished,) = broken(protocol)
    assert isinstance(finished, Finished)
    assert (finished.outcome.status, finished.outcome.reason) == ("failed", "connection reset (3 tries)")


def test_a_try_that_broke_for_another_member_counts_once_though_the_next_epoch_was_here_first() -> None:
    protocol = in_its_bulk()
    for number in range(2):
        before = protocol.offers[0].attempt
        tried_again(protocol, f"next-{number}")
        assert before is not None
        for _ in range(2):
            assert protocol.receive(MEMBERS[1], Confirm(before[1], 0, None, "connection reset")) == []
    (finished,) = broken(protocol)
    assert isinstance(finished, Finished) and finished.outcome.status == "failed"


def test_an_island_that_withdraws_two_slots_does_not_claim_to_be_past_the_first() -> None:
    """Its peer would wait for a newer state that nobody has."""
    protocol = in_its_bulk()
    first = protocol.offers[0]
    protocol.offer(replace(header(0), slot=1), first.payload, first.outer_step)
    protocol.withdraw()
    protocol.enter(SECOND)
    assert protocol.receive(MEMBERS[1], Announce("second", 0, 2, 0, header(1))) == []
