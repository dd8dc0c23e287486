"""Seeded stops, kills, outages and raised budgets around the end of a run with a token budget."""

import random
from functools import partial

import pytest

from harness.sites import virtual_network
from tests.helpers.counting_sites import TOKENS, Fleet
from tests.helpers.seeds import single_seeds

H = 8


@pytest.mark.parametrize("seed", single_seeds(ci=0, slow=3, release=17, sweep=60))
def test_all_islands_end_at_the_same_slot(tmp_path, seed):
    rng = random.Random(seed)
    method = rng.choice(["diloco", "decoupled"])
    step_s = [rng.choice([1.0, 1.0, 2.0, 5.0] if method == "decoupled" else [1.0, 2.0]) for _ in range(3)]
    budget = rng.randrange(60 * TOKENS, 120 * TOKENS)
    settings = {"sync_every": H, "fragments": rng.choice([1, 2, 4]), "overlap": rng.choice([0, 1, 3])}
    with virtual_network() as network:
        fleet = Fleet(network, tmp_path, step_s, 10, method=method, tokens=budget, **settings)
        outage_s = rng.choice([0, 0, 15])

        def jobs(site, rng):
            while site.run_job(rng.uniform(15, 60)) != "done":
                fleet.clock.sleep(rng.uniform(1, 20))
                if site.island.id == 0 and seed % 3 == 0:
                    site.tokens = budget + 30 * TOKENS

        for site in fleet.sites:
            if method == "diloco" and site.step_s > 1 and seed % 2:
                site.island.own_sync_every = H // 2
            fleet.clock.at(rng.uniform(10, 90), site.kill)
        fleet.cut(1, begin := rng.uniform(20, 70), begin + outage_s)
        fleet.run(*(partial(jobs, site, random.Random(rng.random())) for site in fleet.sites))

    state, spent = network.hub.run.state, fleet.sites[0].tokens
    assert abs(state.merged_tokens - spent) < 3 * H * TOKENS
    for site in fleet.sites:
        if site.method.loop.budget.tokens == spent:  # otherwise it had finished before the budget was raised
            assert site.method.outer.describe()["fragments"] == state.describe()["fragments"]
            assert site.method.loop.clock.slots == state.slot
