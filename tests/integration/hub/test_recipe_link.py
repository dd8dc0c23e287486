"""A site joins the 14B decoupled recipe over a real hub with half the link that it needs, as it does in the simulator.

The model, the chunks, the steps, the outer steps and the link are scaled together.
"""

import math
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from statistics import fmean

import pytest
import torch
from torch import nn

from harness.hub_islands import together
from harness.simulation import GBIT, Hardware, simulate
from harness.threaded_run import ThreadIsland, serving
from tests.helpers.hub_proxy import SharedLink
from tests.helpers.timeouts import until
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client.state_transfer import LogReader
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.net import chunks
from torchtitan_diloco.workflows.plan.timing import TCP_EFFICIENCY, apply_s

PARAMETERS = 8_000_000
"""With fewer, the control messages would take much of the link."""
SPEED_UP = 20
HARDWARE = Hardware((10.0,), 1.0)
FRAGMENTS = 4
LATE = 0
AFTER_S = 1200.0  # from the join to the end of the measurement


def observe(sleep, has_joined, lag, turn):
    """Follow a join that begins now, and return its figures. ``sleep`` returns the unscaled seconds that have passed."""
    lags = []
    rejoin_s = after_s = 0.0
    while not has_joined():
        rejoin_s += sleep()
        lags.append(lag())
    joined_at = turn()
    while after_s < AFTER_S:
        after_s += sleep()
        lags.append(lag())
    assert lags[-1] <= 1.5
    period_s = after_s * FRAGMENTS / (turn() - joined_at)
    return {"rejoin_s": rejoin_s, "longest lag": max(lags), "mean lag": fmean(lags), "period_s": period_s}


def start_site(run, number, url, folder):
    model = nn.ParameterList(torch.zeros(PARAMETERS // FRAGMENTS) for _ in range(FRAGMENTS))

    def train(step):
        for weight in model:
            weight.data[number] += 1
        return 1000

    sync = replace(run.config.semi_sync, num_islands=2)  # the third one is late
    link = TransportConfig(kind="hub", urls=[url])
    pace_s = run.sites[number].step_s / SPEED_UP
    return ThreadIsland(sync, 10**5, number, Replica([model], []), train, link, folder, pace_s)


def over_sockets(run, folder, missed):
    def sleep():
        began = time.monotonic()
        time.sleep(0.5)
        return (time.monotonic() - began) * SPEED_UP

    with ExitStack() as stack:
        hub = stack.enter_context(serving(None, log_size=run.log_size))
        link = stack.enter_context(SharedLink(hub.port, math.inf).running())
        late, *first = sites = [
            stack.enter_context(closing(start_site(run, i, link.url, folder))) for i in range(3)
        ]
        together([site.join for site in first])
        link.rate = HARDWARE.hub * GBIT * TCP_EFFICIENCY * SPEED_UP * PARAMETERS / run.scenario.parameters
        turn = lambda: hub.service.hub.run.state.turn
        lag = lambda: (turn() - late.method.loop.session.transport._session.published.turn) / FRAGMENTS
        figures = {}

        def join_late():
            until(lambda: turn() >= missed)
            late.join()
            late.run(figures.__len__)

        def measure():
            until(lambda: turn() >= missed)
            figures.update(observe(sleep, lambda: late.step, lag, turn))

        late.train(0)  # with other weights it needs the state, as after a long queue
        together([*(partial(site.run, figures.__len__) for site in first), join_late, measure], 800)
        for number, site in enumerate(sites):
            assert not site.method.loop.token_account.counts().lost
            assert all(state.anchor[number] > 0 for state in late.method.outer.states)
    return figures


@pytest.mark.timed
@pytest.mark.timeout(900)
def test_a_real_rejoin_takes_the_time_and_has_the_lag_of_a_simulated_one(tmp_path, monkeypatch):
    calendar = {island: [(0, math.inf)] for island in (1, 2)}
    overrides = {"semi_sync.fragments": FRAGMENTS, "lighthouse.patience_s": 60.0}
    with simulate(tmp_path / "simulated", calendar, hardware=HARDWARE, overrides=overrides) as run:
        turn = lambda: run.state().turn
        run.run_until(3600, lambda: run.merged and turn() >= FRAGMENTS)
        run.sites[LATE].learner.replica.model_parts[0][0].data += 1
        run.schedule({LATE: [(run.clock.now, math.inf)]})
        simulated = observe(
            lambda: run.clock.run(10) or 10, run.rejoins.__len__, partial(run.lag, LATE), turn
        )
    apply = LogReader.apply

    def apply_slowly(*arguments):
        replayed = apply(*arguments)
        time.sleep(apply_s(run.scenario, run.scenario.islands[LATE]) / FRAGMENTS / SPEED_UP)
        return replayed

    monkeypatch.setattr(LogReader, "apply", apply_slowly)
    monkeypatch.setattr(chunks, "CHUNK", 64 << 10)
    monkeypatch.setattr(
        SharedLink, "BURST_S", 0.05
    )  # the proxy shares the interpreter with the hub and the sites
    real = over_sockets(run, tmp_path / "real", missed=FRAGMENTS)
    print(f"{run}\nsimulated: {simulated}\nreal: {real}")
    assert real == pytest.approx(simulated, rel=0.2)
