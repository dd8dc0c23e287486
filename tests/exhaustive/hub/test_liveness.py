"""After any faults have ended, every island's work is merged again. On a virtual clock, with production spools."""

import operator
from dataclasses import replace

import pytest

from harness.deployment import STEP_S, VirtualDeployment
from tests.helpers.liveness.operated_hub import OperatedSearch, SmallSearch, operated
from tests.helpers.liveness.search import searching
from tests.helpers.liveness.undoing import withdraw_only_loaded_requests
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.exchange.hub_client import spool
from torchtitan_diloco.hub.watches import Watches
from torchtitan_diloco.observe.summary import folder as stored
from torchtitan_diloco.observe.summary.watch import judge
from torchtitan_diloco.semi_sync.data.leased import LeaseTerm

FAULTS, FAULTS_S = 5, 60 * STEP_S
INTERVALS, ROUND_TRIPS = 10, 20
"""After the faults, three merges of every island and fragment take at most these plus those, of the slowest site."""


def recovery_s(search):
    """Under "diloco" each fragment's slot waits for a round trip of its own."""
    round_trips = ROUND_TRIPS * (search.config.fragments if search.config.method == "diloco" else 1)
    return INTERVALS * search.interval_s + round_trips * max(site.link.round_trip_s for site in search.sites)


def run_seed(folder, seed):
    """Odd seeds leave the islands their timeout. In the others, the protocol must recover without a restart."""
    with searching(VirtualDeployment, folder, seed, unmerged_timeout_s=seed % 2 * 40 * STEP_S) as search:
        if seed % 8:
            search.require_merges(recovery_s(search), merges=1)
        search.inject(FAULTS, FAULTS_S)
        took_s = search.require_merges(recovery_s(search))
        search.require_sound_history()
    return took_s / recovery_s(search)


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=39, sweep=1000))
def test_every_island_is_merged_again_after_the_faults_end(tmp_path, seed):
    run_seed(tmp_path, seed)


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=4, sweep=50))
def test_a_fault_that_outlasts_the_others_raises_its_alert(tmp_path, seed):
    with searching(VirtualDeployment, tmp_path, seed, slowdown=4) as search:
        search.inject(FAULTS, 4 * FAULTS_S)
        search.require_merges(recovery_s(search), merges=1)
        watches, site = Watches(search.deployment.hub, None, {}, 0.0), search.rng.choice(search.sites)

        def alerts():
            watches.look({}, (), {})
            return {island for island, watch in watches.current.items() if judge(watch)}

        began = search.clock.now
        while min(search.history.since(began)[0, each.island.id] for each in search.sites) < 4:
            assert alerts() == set() and search.clock.now - began < recovery_s(search)
            search.clock.run(10.0)
        search.faults(site)[search.rng.choice(["dead link", "crash"])]()
        began = search.clock.now
        while not alerts():
            assert (
                search.clock.now - began
                < max(600, 3 * watches.cycles[site.island.id]) + site.link.round_trip_s
            )
            search.clock.run(10.0)
        assert site.island.id in alerts()


@pytest.mark.release
def test_the_search_finds_a_join_that_every_step_replaces(tmp_path, monkeypatch):
    monkeypatch.setattr(spool, "is_same_join", operator.eq)
    with pytest.raises(AssertionError, match="are not merged"):  # noqa: PT012 - any seed may find it
        for seed in range(0, 40, 2):
            run_seed(tmp_path / str(seed), seed)


def run_operated(folder, seed, actions=None, kind=OperatedSearch):
    with operated(folder, seed, actions, kind=kind) as search:
        search.search()


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=18, sweep=300))
def test_a_run_survives_its_operator_without_early_repeats_or_falling_totals(tmp_path, seed):
    run_operated(tmp_path, seed)


@pytest.mark.parametrize(
    "seed",
    single_seeds(ci=1, slow=2, release=38, sweep=300),
)
def test_a_run_on_a_small_corpus_survives_its_operator(tmp_path, seed):
    run_operated(tmp_path, seed, kind=SmallSearch)


class LosslessSearch(SmallSearch):
    """Sends float32 deltas, averages them without momentum, and does not keep pace."""

    stalls = 0

    def configure(self, config):
        return replace(config, apply="rebase") if config.method == "diloco" else config


@pytest.mark.parametrize("seed", single_seeds(ci=0, slow=1, release=12, sweep=100))
def test_so_it_does_with_lossless_deltas(tmp_path, seed):
    run_operated(tmp_path, seed, kind=LosslessSearch)


def keep_the_longest_term(monkeypatch):
    monkeypatch.setattr(LeaseTerm, "choose", lambda term, *_: term._longest)


def forget_lost_logs(monkeypatch):
    monkeypatch.setattr(stored, "earlier_logs", lambda logs, origin: [])


@pytest.mark.release
@pytest.mark.parametrize(
    "disable, actions, finding",
    [
        (keep_the_longest_term, [], "repeated while others are unread"),
        (forget_lost_logs, ["purge"], "have fallen"),
        (withdraw_only_loaded_requests, ["undo"], "has the undone amendments"),
    ],
)
def test_the_search_finds_the_fault_that_each_rule_prevents(tmp_path, monkeypatch, disable, actions, finding):
    disable(monkeypatch)
    with pytest.raises(AssertionError, match=finding):  # noqa: PT012 - any seed may find it
        for seed in range(20):
            run_operated(tmp_path / str(seed), seed, actions)
