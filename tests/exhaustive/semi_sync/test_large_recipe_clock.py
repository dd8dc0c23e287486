"""The 14B recipes' sync settings on a virtual clock, at the step and transfer times that `plan` predicts."""

from functools import partial
from pathlib import Path
from statistics import fmean

import pytest
import torch
from torch import nn

from harness.events import events
from harness.sites import Site, virtual_network
from harness.virtual_feed import LeasedFeed
from harness.virtual_network import Route
from tests.helpers.leasing_sites import ELASTIC, source
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.data.auditing.run_audit import audit_run
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.outer.lineage import KEPT
from torchtitan_diloco.planning.link import parse_link
from torchtitan_diloco.planning.scenario import build_scenario
from torchtitan_diloco.planning.timing import predict

RECIPES = Path(__file__).parents[3] / "train_configs"
ROUNDS = 8
HUB_CORES = 4
HOUR_S = 3600.0


class Learner:
    def __init__(self, fragments: int, tokens: int) -> None:
        self.replica = Replica([nn.ParameterList(torch.zeros(4) for _ in range(fragments))], [])
        self.tokens = tokens

    def train(self, step: int) -> int:
        return self.tokens


@pytest.mark.slow
@pytest.mark.parametrize(("recipe", "least_merged"), [("14b_decoupled", 0.999), ("14b_three_islands", 0.999)])
def test_the_slowest_site_keeps_training_and_its_work_is_merged(recipe, least_merged, tmp_path):
    config = load_config(RECIPES / f"{recipe}.toml").config
    scenario = build_scenario(config, [parse_link("2Gbit,25ms")], merge_threads=HUB_CORES)
    sync, timing = config.semi_sync, predict(scenario)
    transfer_s = sum(timing.exchange_s.values()) / 2
    sites, ends = [], {}
    with virtual_network(lease_s=config.syncer.heartbeat_timeout_s) as network:

        def run(site: Site) -> None:
            site.run_job()
            ends[site.island.id] = network.clock.now

        for i, island in enumerate(scenario.islands):
            own = IslandConfig(id=i, own_sync_every=island.config.island.own_sync_every)
            learner = Learner(sync.fragments, island.pace.tokens)
            steps, route = ROUNDS * sync.sync_every, Route(transfer_s, transfer_s)
            sites.append(Site(network, sync, steps, own, learner, tmp_path, island.pace.step_s, route, 10**9))
            network.clock.spawn(lambda site=sites[-1]: run(site))
        network.clock.run(1.5 * ROUNDS * timing.interval_s)
    slowest = max(sites, key=lambda site: site.step_s)
    account = slowest.method.token_account
    merged = fmean(fragment.merged for fragment in account.fragments) / slowest.trained
    busy = slowest.trained / slowest.learner.tokens * slowest.step_s / ends[slowest.island.id]
    print(
        f"{recipe}: the slowest site trains {busy:.1%} of the time, and {merged:.1%} of its tokens are merged"
    )
    assert all(site.done for site in sites)
    assert merged >= least_merged and busy >= 0.95


class Reader(LeasedFeed):
    """Each step reads one sample, which counts as one token."""

    def __init__(self, island, fragments):
        super().__init__([source(samples=100_000)], 1, island)
        self.replica = Learner(fragments, 1).replica

    def train(self, step):
        self.next_batch()
        return 1


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_queues_and_a_long_outage_cost_the_decoupled_recipe_no_tokens(tmp_path):
    """Several limits count rounds, so a short sync interval reaches them sooner."""
    config = load_config(RECIPES / "14b_decoupled.toml").config
    link = parse_link("2Gbit,25ms")
    scenario = build_scenario(config, [link], hub_rate=link.rate, merge_threads=HUB_CORES)
    sync = config.semi_sync
    timing = predict(scenario)
    steps = sync.sync_every * round(25 * HOUR_S / timing.interval_s)
    # The hours of Leonardo's, JUPITER's and LUMI's jobs. JUPITER runs alone from 6, and no site from 24.
    jobs = [[(0, 6), (25.5, 40)], [(0, 24), (26, 40)], [(0, 1), (25, 40)]]
    assert KEPT * timing.interval_s < 23 * HOUR_S, "LUMI's state becomes too old to compare"
    sites = []
    with virtual_network(lease_s=config.syncer.heartbeat_timeout_s) as network:
        clock = network.clock
        network.hub_link_s = timing.exchange_s["hub bandwidth"] / len(jobs)

        def run(site):
            for begin, end in jobs[site.island.id]:
                clock.sleep(begin * HOUR_S - clock.now)
                site.run_job((end - begin) * HOUR_S)

        for i, island in enumerate(scenario.islands):
            learner = Reader(i, sync.fragments)
            own = {
                "step_s": island.pace.step_s,
                "save_every": config.checkpoint.interval,
                "settings": ELASTIC,
            }
            sites.append(Site(network, sync, steps, IslandConfig(id=i), learner, tmp_path, **own))
            clock.spawn(partial(run, sites[-1]))
        # The outage ends just before `island.offline_timeout_s` would end the job.
        for hour, outages in ((2, 1), (3.9, 0)):
            clock.at(hour * HOUR_S, partial(setattr, sites[0].route, "outages", outages))
        clock.run(40 * HOUR_S, lambda: all(site.done for site in sites))
    assert all(site.done for site in sites)
    assert sites[0].trained * sites[0].step_s > 6 * HOUR_S, "Leonardo trains through its outage"
    assert {state.tokens for state in network.hub.state.states} == {sum(site.trained for site in sites)}
    assert [event for folder in tmp_path.iterdir() for event in events(folder, "error")] == []
    assert audit_run([tmp_path]).problems == []
