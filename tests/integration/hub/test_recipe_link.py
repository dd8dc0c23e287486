"""A site joins the 14B decoupled recipe over a real hub, whose link the other sites keep busy.

The model, the steps and the link are scaled together, so that a transfer takes as many steps as on 2 Gbit/s.
"""

import math
from contextlib import ExitStack, closing

import pytest
import torch
from torch import nn

from benchmarks.speed_up.arms import RECIPE, RECIPE_LINK, RECIPE_SPEEDS
from harness.events import events
from harness.hub_islands import together
from harness.threaded_run import ThreadIsland, serving
from tests.helpers.hub_proxy import SharedLink
from tests.helpers.timeouts import until
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.planning.link import parse_link
from torchtitan_diloco.planning.scenario import build_scenario
from torchtitan_diloco.planning.timing import rejoin_s

PARAMETERS = 16_000_000
"""With fewer, the control messages would take much of the link."""
PACE_S = 0.4
ROUNDS = 24


def start_site(sync, number, url, folder):
    model = nn.ParameterList(torch.zeros(PARAMETERS // sync.fragments) for _ in range(sync.fragments))

    def train(step):
        for weight in model:
            weight.data[number] += 1
        return 1000

    steps = ROUNDS * sync.sync_every
    link = TransportConfig(kind="hub", urls=[url])
    return ThreadIsland(
        sync, steps, number, Replica([model], []), train, link, folder, PACE_S * RECIPE_SPEEDS[number]
    )


def planned_rejoin_steps():
    link = parse_link(RECIPE_LINK.wan)
    scenario = build_scenario(load_config(RECIPE).config, [link], hub_rate=link.rate, merge_threads=4)
    return rejoin_s(scenario, scenario.islands[-1]) / min(island.pace.step_s for island in scenario.islands)


@pytest.mark.timed
@pytest.mark.timeout(900)
def test_a_late_site_joins_about_as_fast_as_planned_and_no_site_loses_tokens(tmp_path):
    config = load_config(RECIPE).config
    sync = config.semi_sync
    sync.num_islands = 2  # the third one is late
    with ExitStack() as stack:
        hub = stack.enter_context(serving(None, log_size=config.syncer.result_log_size))
        link = stack.enter_context(SharedLink(hub.port, math.inf).running())
        sites = [stack.enter_context(closing(start_site(sync, i, link.url, tmp_path))) for i in range(3)]
        *first, late = sites
        together([site.join for site in first])
        link.rate = 4 * PARAMETERS / (RECIPE_LINK.model_steps * PACE_S)

        def join_late():
            until(lambda: first[0].step > 2 * sync.sync_every)
            late.join()
            late.run()

        together([*(site.run for site in first), join_late], 800)
    (heal,) = events(tmp_path / "island-2", "heal")
    ratio = heal["seconds"] / PACE_S / planned_rejoin_steps()
    print(f"the join takes {ratio:.2f} times as long as planned")
    assert 0.7 < ratio < 1.5
    for number, site in enumerate(sites):
        counts = site.method.token_account.counts()
        assert counts.merged == counts.trained and counts.steps > sync.sync_every
        assert all(state.anchor[number] > 0 for state in late.method.outer.states)
    merges = events(tmp_path / "island-0", "round")
    assert len(merges) >= ROUNDS * sync.fragments, "the download makes the hub skip no slot"
