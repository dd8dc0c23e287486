"""Virtual sites whose model counts their steps, so that the anchor shows which work has reached it."""

from collections import Counter
from functools import partial

import numpy as np
import torch
from torch import nn

from harness.sites import Site
from harness.virtual_network import Route
from tests.helpers.decoupled import Toy, config_of
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.config.schema.semi_sync import OuterConfig
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status

TOKENS = 64  # per step


class Counting(Toy):
    """Each step of island i adds 1 to coordinate i of every fragment."""

    def __init__(self, island, fragments):
        super().__init__(island, fragments)
        self.model = nn.ParameterList(torch.zeros(4) for _ in range(fragments))
        self.replica = Replica([self.model], [])

    def train(self, step):
        for weight in self.model:
            weight.data[self.island] += 1
        self._positions[min(self._positions)] += 1
        return TOKENS


class Fleet:
    """Sites with the given step times. The outer step adds the merged delta unchanged."""

    def __init__(
        self,
        network,
        folder,
        step_s,
        steps,
        options=None,
        method="decoupled",
        uploads=None,
        tokens=None,
        **settings,
    ):
        outer = OuterConfig(lr=1.0, momentum=0.0, nesterov=False)
        config = config_of(len(step_s), options, outer=outer, found="any", **settings)
        config.method = method
        self.network, self.clock, self.folder, self.fragments = (
            network,
            network.clock,
            folder,
            config.fragments,
        )
        self.sites = [
            Site(
                network, config, steps, IslandConfig(id=i), Counting(i, config.fragments), folder, seconds,
                Route(uploads[i] if uploads else 0.2), tokens=tokens,
            )
            for i, seconds in enumerate(step_s)
        ]  # fmt: skip
        self.arrived = np.zeros((config.fragments, 4))
        """Steps by fragment and island, from the changes of the anchor and the merge weights alone."""
        self._anchors, self._seen = np.zeros_like(self.arrived), None
        network.store.save = partial(self._observe, network.store.save)

    def _observe(self, save, run, at_once=False):
        save(run, at_once)
        record = self.network.store.journal[-1] if self.network.store.journal else None
        if record is not self._seen and record.status == "committed":
            self._seen, index = record, record.slot % self.fragments
            anchor = run.state.states[index].anchor.numpy().astype(float)
            weights = np.ones(4)
            weights[list(record.participants)] = record.weights
            self.arrived[index] += (anchor - self._anchors[index]) / weights
            self._anchors[index] = anchor

    def run(self, *tasks, limit_s=20_000):
        """Run the tasks, by default one job per site, until all have returned. Return their results."""
        tasks, results = tasks or [site.run_job for site in self.sites], {}
        for number, task in enumerate(tasks):
            self.clock.spawn(lambda number=number, task=task: results.update({number: task()}))
        self.clock.run(limit_s, lambda: len(results) == len(tasks))
        assert len(results) == len(tasks), f"stuck at steps {[site.step for site in self.sites]}"
        return [results[number] for number in range(len(tasks))]

    def cut(self, island, begin, end):
        route = self.sites[island].route
        for when, change in ((begin, 1), (end, -1)):
            self.clock.at(when, lambda change=change: setattr(route, "outages", route.outages + change))

    def status(self):
        run = read_folders(self.folder)
        for report in run.islands.values():
            report.quiet_s = 0.0  # the events have the times of the virtual clock
        return run_status(run)

    def check_accounts(self):
        """Compare the accounts of a finished run with the anchor. Return the lost tokens by cause."""
        lost = Counter()
        for i, (site, row) in enumerate(zip(self.sites, self.status()["islands"], strict=True)):
            merged = [fragment.merged / TOKENS for fragment in site.method.loop.token_account.fragments]
            np.testing.assert_allclose(merged, self.arrived[:, i], atol=0.2, err_msg=f"island {i}")
            assert row["tokens_merged"] == round(TOKENS * np.mean(merged))
            assert row["tokens_merged"] + row["tokens_lost"] == row["tokens_trained"] == site.trained
            assert row["steps_trained"] * TOKENS == site.trained
            lost.update(row["tokens_lost_by_cause"])
        return lost
