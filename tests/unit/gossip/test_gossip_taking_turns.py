"""With semi_sync.found = "any", sites whose jobs do not overlap never train two models."""

import threading
import uuid
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import pytest

from tests.helpers.gossip import H, Island, config_of, run_all
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.timeouts import HANG_S
from tests.unit.compat.scenario import hub
from tests.unit.gossip.test_gossip_life_cycle import agree, restore, until
from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.gossip.remote import DirectMailbox, open_mailbox
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.inbox import Inbox, Status
from torchtitan_diloco.semi_sync.methods.gossip import gateway
from torchtitan_diloco.util.runtime import in_background

STEPS = 4 * H


class Sites:
    """Makes islands that connect directly, or through a hub that is restarted whenever one runs alone."""

    def __init__(self, kind, folder, stack):
        self.kind, self.folder, self.stack = kind, folder, stack
        self.address = stack.enter_context(LighthouseProcess(folder)).address if kind == "gloo" else ""

    def island(self, number, saved=None, alone=True, steps=STEPS):
        if self.kind == "hub" and alone:
            self.stack.close()
            self.address = self.stack.enter_context(hub("run", self.folder, relay=Inbox(60)))
        timing = LighthouseConfig(address=self.address, heartbeat_timeout_s=60, patience_s=0 if alone else 60)

        def connect(*arguments):
            transport = TransportConfig(kind=self.kind, urls=[self.address])
            mailbox = open_mailbox(IslandConfig(), timing, transport, *arguments)
            until(lambda: not mailbox.outage())
            return mailbox

        island = Island(number, replace(config_of(2), found="any"), connect, steps, name=uuid.uuid4().hex)
        if saved:
            restore(island, saved)
        return island

    def train(self, number, saved=None, stop=None, steps=STEPS):
        island = self.island(number, saved, steps=steps)
        island.run(stop)
        return island


@pytest.fixture(params=["hub", pytest.param("gloo", marks=pytest.mark.slow)])
def sites(request, tmp_path):
    with ExitStack() as stack:
        yield Sites(request.param, tmp_path, stack)


@pytest.mark.ci
@pytest.mark.parametrize("stop", [H + 1, STEPS], ids=["walltime", "finished"])
def test_the_second_site_waits_for_the_first_and_then_takes_its_model(sites, stop):
    first = sites.train(1, stop=stop)
    with pytest.raises(Resumable, match="island 1 holds the run's model"):
        sites.train(0)
    both = run_all([sites.island(0, alone=False), sites.island(1, first, alone=False)])
    assert agree(both) and both[0].events("heal") and 1 not in both[0].before
    assert stop < STEPS or agree([first, *both])


@pytest.mark.ci
def test_either_site_continues_after_a_common_stop_but_then_only_that_one(sites):
    sites.train(0, stop=1)
    stopped = run_all([sites.island(number, alone=False, steps=H) for number in (0, 1)])
    ahead = sites.train(1, stopped[1], stop=3 * H)  # extends the run
    with pytest.raises(Resumable, match="island 1 holds"):
        sites.train(0, stopped[0])
    assert sites.train(1, ahead).method.complete()


def test_a_site_that_has_lost_its_lead_no_longer_blocks_the_other(sites):
    sites.train(0, stop=2 * H)
    sites.train(0, stop=1)  # without its checkpoint
    assert sites.train(1).method.complete()


def test_progress_is_known_before_an_island_leaves(sites):
    """So it survives a crash."""
    island = sites.island(0)
    island.hooks[H + 1] = partial(until, lambda: island.method.gateway.mailbox.last_turns().get(0))
    island.run()
    assert island.method.complete()


@pytest.mark.slow
def test_a_real_lighthouse_lets_one_of_two_islands_finish_that_have_lost_each_other(tmp_path, monkeypatch):
    def unreachable(*_, **__):
        raise Unreachable("cut")

    def lose_peer(island):
        barrier.wait()
        until(lambda: not island.method.gateway.mailbox.peers())

    monkeypatch.setattr(gateway, "LINGER_S", 0.0)
    barrier = threading.Barrier(2, lambda: monkeypatch.setattr(DirectMailbox, "_request", unreachable))
    with LighthouseProcess(tmp_path) as lighthouse:
        timing = LighthouseConfig(address=lighthouse.address, heartbeat_timeout_s=5)
        connect = partial(open_mailbox, IslandConfig(), timing, TransportConfig())
        first, second = (Island(number, config_of(2), connect, STEPS) for number in (0, 1))
        for island in (first, second):
            island.hooks[STEPS] = partial(lose_peer, island)
        running = in_background(second.run)
        first.run()
        with pytest.raises(Resumable, match=r"islands \[0\] have finished the run without this one"):
            running.result(HANG_S)
    assert first.method.complete() and not second.method.complete()


def test_the_relay_remembers_an_island_that_fell_silent():
    now = [0.0]
    inbox = Inbox(5, now=lambda: now[0])
    inbox.announce(Status(0, "a", turn=7))
    now[0] = 6
    assert not inbox.statuses() and inbox.turns == {0: 7}
