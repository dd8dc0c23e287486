"""The 14B recipes' sync settings on a virtual clock, at the step and transfer times that `plan` predicts."""

from pathlib import Path
from statistics import fmean

import pytest
import torch
from torch import nn

from benchmarks.harness.virtual_network import Route
from benchmarks.harness.virtual_sites import Site, virtual_network
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.planning.link import parse_link
from torchtitan_diloco.planning.scenario import build_scenario
from torchtitan_diloco.planning.timing import predict

RECIPES = Path(__file__).parents[3] / "train_configs"
ROUNDS = 8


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
    scenario = build_scenario(config, [parse_link("2Gbit,25ms")])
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
