"""Work that does not reach the model is counted as lost. Each step has one token."""

import math
import threading
from contextlib import ExitStack
from functools import partial

import pytest

from tests.helpers.gossip import H, Island, config_of, islands_of, run_all
from tests.helpers.timeouts import HANG_S
from tests.unit.compat.scenario import hub
from tests.unit.gossip.test_gossip_life_cycle import restore, until
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.exchange.gossip.mailbox import MemoryMailbox
from torchtitan_diloco.exchange.gossip.remote import open_mailbox
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.util.runtime import in_background


def account(island):
    counts = island.method.token_account.counts()
    return counts.trained, counts.merged, counts.lost


def resume(stopped, steps):
    connect = partial(MemoryMailbox, Inbox())
    islands = [Island(old.number, old.setup.config, connect, steps, name="b") for old in stopped]
    for new, old in zip(islands, stopped, strict=True):
        new.method.token_account._stored = old.method.token_account._stored  # its account.json
        restore(new, old)
    return run_all(islands)


@pytest.mark.parametrize("mix1, mix2", [("global", "pair"), ("pair", "none"), ("none", "global")])
def test_a_common_stop_loses_nothing(mix1, mix2):
    stopped = run_all(islands_of(config_of(3, mix1=mix1, mix2=mix2), 4 * H), until=H + 1)
    assert account(stopped[0]) == (H + 1, H, {})
    assert [account(island) for island in resume(stopped, 4 * H)] == [(4 * H, 4 * H, {})] * 3


@pytest.mark.parametrize(
    "gossip, lost", [({}, 1), ({"mix2_subset": ["head"]}, 1 + H // 2), ({"mix2": "none"}, 1 + H)]
)
def test_an_island_that_stops_alone_loses_what_it_had_not_shared(gossip, lost):
    stays, leaves = islands_of(config_of(2, mix1="none", **gossip), 5 * H)
    running = in_background(stays.run, 4 * H)
    leaves.run(H + 1)
    running.result(HANG_S)
    stays, leaves = resume([stays, leaves], 5 * H)
    assert account(stays) == (5 * H, 5 * H, {})
    assert account(leaves) == (2 * H + 1, 2 * H + 1 - lost, {"stop": lost})


def test_an_island_that_falls_behind_loses_only_the_rounds_that_it_trained_alone():
    config, woken = config_of(2, mix2="none"), threading.Event()
    fast, slow = islands_of(config, 7 * H)

    def stop_waiting():
        fast.method._mix1.result(HANG_S)  # which shares round 0
        config.gossip.wait_s = 0.0

    def wake():
        fast.method._mix1.result(HANG_S)
        config.gossip.wait_s = 60.0
        woken.set()
        until(lambda: len(slow.events("heal")) == 2)

    slow.hooks[H + 1], fast.hooks[H + 1], fast.hooks[4 * H + 1] = woken.wait, stop_waiting, wake
    run_all([fast, slow])
    assert [event["round"] for event in slow.events("round")] == [0, 1, 2, 5, 6, 7]
    assert account(slow) == (5 * H, 3 * H, {"stale": 2 * H}) and account(fast) == (7 * H, 7 * H, {})


def test_a_round_with_a_nan_is_lost_and_a_missing_island_is_an_alert():
    island, leaves = islands_of(config_of(2), 3 * H)
    island.hooks[H + 1] = lambda: island.flat.fill_(math.nan)
    running = in_background(leaves.run, 1)
    island.run()
    running.result(HANG_S)
    assert account(island) == (3 * H, 2 * H, {"non_finite": H})
    assert "lacks islands [1]" in island.events("alert")[0]["message"]


@pytest.mark.slow
def test_an_island_leaves_after_the_offline_timeout():
    with ExitStack() as stack:
        transport = TransportConfig(kind="hub", urls=[stack.enter_context(hub("run", relay=Inbox()))])
        timing = LighthouseConfig(heartbeat_interval_s=0.1, heartbeat_timeout_s=1)
        connect = partial(open_mailbox, IslandConfig(offline_timeout_s=4), timing, transport)
        island = Island(0, config_of(1), connect, 9 * H)
        island.hooks[1] = stack.close
        island.hooks[H] = lambda: until(island.method.gateway.mailbox.outage)
        island.hooks[H + 1] = lambda: until(island.method.gateway.mailbox.offline_too_long)
        island.run(H + 1)
    assert "training alone" in island.events("alert")[0]["message"]
    assert "island.offline_timeout_s" in island.setup.drain.reason and account(island) == (H + 1, H, {})


@pytest.mark.parametrize("kind", ["hub", "gloo"])
def test_the_offline_timeout_needs_a_hub(kind, tmp_path):
    (file := tmp_path / "run.toml").write_text('island.offline_timeout_s = 60\nsemi_sync.method = "gossip"')
    notes = load_config(file, ["--transport.kind", kind]).notes
    assert any("offline_timeout_s: has no effect" in note for note in notes) == (kind == "gloo")
