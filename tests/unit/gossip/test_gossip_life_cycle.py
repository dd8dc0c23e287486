"""Failures, joins and restarts."""

import json
import math
import threading

import numpy as np
import pytest

from tests.helpers.gossip import H, Island, config_of, islands_of, run_all
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.gossip.mailbox import MemoryMailbox
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.semi_sync.methods.gossip import gateway
from torchtitan_diloco.semi_sync.methods.gossip.state import MIX2, turn_of
from torchtitan_diloco.util.runtime import in_background


def missed(island):
    return {event["round"]: event["missed"] for event in island.events("round") if event["missed"]}


def agree(islands):
    return all(one.method.complete() and one.flat.equal(islands[0].flat) for one in islands)


def restore(new, old):
    description, tensors = old.method.state()
    new.method.restore(json.loads(json.dumps(description)), tensors)
    new.step = old.step
    new.flat.copy_(old.flat)


def damaging(turn, damage):
    """Return a mailbox class that applies ``damage`` to island 0's values for island 1 in one turn."""

    class Damaging(MemoryMailbox):
        def put(self, peer, at, topic, data):
            hit = (self.status.island, peer.island, at) == (0, 1, turn) and topic != "header"
            super().put(peer, at, topic, damage(data) if hit else data)

    return Damaging


def cut(data):
    raise Unreachable("cut")


@pytest.mark.parametrize("damage", [cut, lambda data: b"\xff" * 4 + data[4:], lambda data: data[4:]])
def test_an_island_uses_its_own_delta_if_the_partners_is_lost_or_invalid(damage):
    islands = run_all(islands_of(config_of(2), 3 * H, mailbox=damaging(turn_of(0, MIX2), damage)))
    alone = run_all(islands_of(config_of(2, mix2="none"), 3 * H))
    assert np.array_equal(islands[1].after[H], alone[1].after[H])
    assert missed(islands[1]) == {0: [0]} and agree(islands)


@pytest.mark.ci
@pytest.mark.parametrize("round_", [1, 3], ids=["mix1", "final"])
def test_a_global_average_survives_a_broken_link(round_):
    islands = run_all(islands_of(config_of(4), 3 * H, mailbox=damaging(turn_of(round_), cut)))
    assert [missed(one) for one in islands] == [{round_: [1]}, {round_: [0]}, {}, {}] and agree(islands)


def test_non_finite_parameters_do_not_spread():
    islands = islands_of(config_of(2, js_probe_every=1), 3 * H)
    islands[0].hooks[H + 1] = lambda: islands[0].flat.fill_(math.nan)
    run_all(islands)
    assert islands[1].events("round")[1]["weights"] == [0.0, 1.0]
    assert [event["round"] for event in islands[1].events("consensus")] == [0, 2]
    assert agree(islands) and islands[0].flat.isfinite().all()


def test_an_island_that_keeps_diverging_exits():
    (island,) = islands_of(config_of(1), 3 * H)
    island.setup.config.max_failed_slots, island.curvature = 2, math.nan
    with pytest.raises(UserError, match="max_failed_slots"):
        island.run()


def test_a_late_island_is_skipped_and_catches_up():
    config, woken = config_of(2), threading.Event()
    fast, slow = islands_of(config, 6 * H)
    slow.hooks[1] = woken.wait
    fast.hooks[1] = lambda: setattr(config.gossip, "wait_s", 0.0)

    def wake():
        config.gossip.wait_s = 60.0
        woken.set()
        until(lambda: len(slow.events("heal")) == 2)

    fast.hooks[2 * H + 1] = wake
    run_all([fast, slow])
    assert missed(fast)[0] == [1] and missed(slow) == {0: [0]}
    assert [event["round"] for event in slow.events("round")] == [0, 3, 4, 5, 6] and agree([fast, slow])


@pytest.mark.parametrize("round_", [2, 4])
def test_a_joiner_takes_a_partners_state(round_):
    *others, leaver = islands_of(config_of(3), 5 * H)
    joiner = Island(2, leaver.setup.config, leaver.setup.make_mailbox, 5 * H, name="b")
    step = round_ * H + 1
    for island in others:
        island.hooks[step] = lambda: until(lambda: joiner.events("join"))
    running = in_background(run_all, others)
    leaver.run(until=1)
    until(lambda: all(island.step == step for island in others))
    joiner.run()
    running.result(HANG_S)
    assert joiner.events("heal")[0]["version"] == round_ and joiner.events("join")[0]["slot"] == round_ + 1
    assert not missed(joiner) and agree([*others, joiner])


def test_a_finished_island_serves_the_final_state():
    finished, (server, late) = run_all(islands_of(config_of(2), H)), islands_of(config_of(2), H)
    restore(server, finished[0])
    assert agree([finished[0], *run_all([server, late])]) and not late.before


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("stop", [1, 2 * H, 2 * H + 1])
def test_a_resumed_run_is_bit_exact(stop):
    config = config_of(3, mix2_subset="auto", mix2_fraction=0.5, js_probe_every=3)
    config.codec.wire = "int8"
    whole, first, second = (islands_of(config, 4 * H) for _ in range(3))
    barrier = threading.Barrier(3)
    for island in first:
        island.hooks[stop] = barrier.wait
    for new, old in zip(second, run_all(first, until=stop), strict=True):
        restore(new, old)
    assert agree([*run_all(whole), *run_all(second)])


def test_a_drain_during_a_mix_leaves_the_round_open():
    whole, (waiting, slow), resumed = (islands_of(config_of(2), 2 * H) for _ in range(3))

    def drain():
        until(lambda: waiting.method.gateway.mailbox.status.turn == turn_of(0, MIX2))
        waiting.setup.drain.request("SIGTERM")
        until(lambda: waiting.events("leave"))

    slow.hooks[1] = drain
    running = in_background(slow.run, 1)
    with pytest.raises(Resumable):
        waiting.run()
    running.result(HANG_S)
    restore(resumed[0], waiting)
    restore(resumed[1], slow)
    assert agree([*run_all(whole), *run_all(resumed)])


def test_a_finished_run_can_be_extended():
    longer = islands_of(config_of(2), 3 * H)
    for new, old in zip(longer, run_all(islands_of(config_of(2), H + 1)), strict=True):
        restore(new, old)
    assert agree(run_all(longer)) and [event["round"] for event in longer[0].events("round")] == [1, 2, 3]


def test_a_joiner_with_other_settings_is_refused():
    member, joiner = islands_of(config_of(2), H)
    member.method.gateway.connect(member.method.outer, 1, trained=False)
    joiner.setup.settings = {"semi_sync.gossip.mix1": "pair"}
    with pytest.raises(UserError, match="mix1: 'pair' here, None there"):
        joiner.run()
    member.method.leave("drain")


class Partitioned(MemoryMailbox):
    """The islands in ``cut_off`` and the others do not see each other. The inbox stands for the Lighthouse."""

    cut_off: frozenset[int] = frozenset()
    reach_the_lighthouse = True

    def _reaches(self, island):
        return (island in self.cut_off) == (self.status.island in self.cut_off)

    def statuses(self):
        return {i: status for i, status in super().statuses().items() if self._reaches(i)}

    def listed(self):
        alive = {i for i, status in self._inbox.statuses().items() if not status.gone}
        return alive if self.reach_the_lighthouse else alive - self.cut_off

    def last_turns(self):
        if self.status.island in self.cut_off and not self.reach_the_lighthouse:
            raise Resumable("the Lighthouse does not answer")
        return dict(self._inbox.turns)


@pytest.fixture
def no_restarts(monkeypatch):
    """The final average does not wait for an island that has vanished."""
    monkeypatch.setattr(gateway, "LINGER_S", 0.0)


def cut_at_the_end(count, cut_off, reach_the_lighthouse=True):
    """Return islands of which some are cut off before their last step, and the class of their mailboxes."""
    mailbox = type("Mailbox", (Partitioned,), {"reach_the_lighthouse": reach_the_lighthouse})
    islands = islands_of(config_of(count), 2 * H, mailbox=mailbox)
    barrier = threading.Barrier(count, lambda: setattr(mailbox, "cut_off", frozenset(cut_off)))
    for island in islands:
        island.hooks[2 * H] = barrier.wait
    return islands, mailbox


@pytest.mark.parametrize(
    "count, cut_off, reach_the_lighthouse", [(2, 1, True), (3, 0, True), (2, 0, False)], ids=str
)
@pytest.mark.usefixtures("no_restarts")
def test_an_island_that_is_cut_off_at_the_end_gets_the_model_of_the_others(
    count, cut_off, reach_the_lighthouse
):
    islands, mailbox = cut_at_the_end(count, [cut_off], reach_the_lighthouse)
    alone = islands.pop(cut_off)
    running = in_background(alone.run)
    assert agree(run_all(islands))
    mailbox.reach_the_lighthouse = True
    with pytest.raises(Resumable, match="have finished the run without this one"):
        running.result(HANG_S)
    assert not alone.method.complete()

    again = islands_of(config_of(count), 2 * H)
    for old in (*islands, alone):
        restore(again[old.number], old)
    assert agree([islands[0], *run_all(again)])


@pytest.mark.usefixtures("no_restarts")
def test_an_island_takes_the_final_model_once_it_reaches_a_finished_one():
    (first, second), mailbox = cut_at_the_end(2, [1], reach_the_lighthouse=False)
    leave = first.method.leave
    first.method.leave = lambda reason: None
    running = in_background(second.run)
    first.run()
    until(lambda: second.method.gateway.membership.obstacle)
    mailbox.cut_off = frozenset()
    running.result(HANG_S)
    leave("done")
    assert agree([first, second]) and second.events("heal")[-1]["version"] == 3


@pytest.mark.usefixtures("no_restarts")
def test_an_island_keeps_the_final_average_if_its_partner_finishes_first(monkeypatch):
    (slow, fast, dead), _ = cut_at_the_end(3, [2], reach_the_lighthouse=False)
    may_finish = gateway.GossipMembership.may_finish

    def after_the_partner(membership, absent):
        if membership is slow.method.gateway.membership:
            until(membership.has_finished_member)
        return may_finish(membership, absent)

    monkeypatch.setattr(gateway.GossipMembership, "may_finish", after_the_partner)
    leave = fast.method.leave
    fast.method.leave = lambda reason: None
    running = in_background(dead.run)
    run_all([slow, fast])
    leave("done")
    dead.setup.drain.request("SIGTERM")
    with pytest.raises(Resumable):
        running.result(HANG_S)
    # The partner leaves at once in a real run, so a download of its model would fail.
    assert agree([slow, fast]) and not slow.events("heal")


@pytest.mark.usefixtures("no_restarts")
def test_an_island_finishes_alone_if_the_others_are_dead():
    (dead, survivor), _ = cut_at_the_end(2, [0], reach_the_lighthouse=False)
    running = in_background(dead.run)
    survivor.run()
    dead.setup.drain.request("SIGTERM")
    with pytest.raises(Resumable):
        running.result(HANG_S)
    assert survivor.method.complete()
