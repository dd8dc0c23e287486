"""Merge rules, outer AdamW and moment averaging in the production method, on a virtual clock."""

from functools import partial

import pytest
import torch

from harness.events import events
from tests.golden.turns import Turns, TurnsTransport
from tests.helpers.event_schema import problems
from tests.helpers.merging import STEPS, ToyIsland, all_features
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import OptimizerStateConfig
from torchtitan_diloco.exchange.memory import MemoryNet
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.store.outer_state import OuterParts, write_outer


class Run:
    def __init__(self, config, folder):
        self.turns = Turns(MemoryNet())
        transport = lambda merge: TurnsTransport(merge, self.turns.net, turns=self.turns)
        self.island = lambda i: ToyIsland(i, config, folder, transport)
        self.islands = [self.island(i) for i in range(config.num_islands)]

    def train(self, until=STEPS):
        for island in self.islands:
            if island.method.loop.session.transport is None:
                island.join()
        self.turns.net.run(1.0)
        self.turns.run([partial(island.train, until) for island in self.islands])
        return self.islands


def averaging(**periods):
    return SemiSyncConfig(
        sync_every=2, num_islands=2, optimizer_state=OptimizerStateConfig(wire="fp32", **periods)
    )


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.parametrize("count", [1, 2, 5])
def test_islands_agree_and_report_consensus(count, tmp_path):
    islands = Run(all_features(count), tmp_path).train()
    assert len(islands[0].digests()) == 10
    for island in islands:
        assert island.digests() == islands[0].digests()
        reports = events(island.folder, "consensus")
        assert [report["round"] for report in reports] == list(range(13)) and not problems(reports)
        assert all((report["cosine"] is None) == (count == 1) for report in reports)


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.parametrize("stop", [8, 9], ids=["slot pending", "between slots"])
def test_stop_and_resume_is_bit_exact(stop, tmp_path):
    first, second = Run(all_features(), tmp_path), Run(all_features(), tmp_path)
    first.train(stop)
    first.turns.net.run(1.0)
    for old, new in zip(first.islands, second.islands, strict=True):
        old.method.pause()
        write_outer(old.folder / "saved", *old.method.state())
        new.method.restore(*OuterParts().read(old.folder / "saved"))
        new.model.load_state_dict(old.model.state_dict())
        new.optimizer.load_state_dict(old.optimizer.state_dict())
        new.step = stop
    assert second.train()[0].digests() == Run(all_features(), tmp_path).train()[0].digests()


def test_moments_are_averaged_on_their_own_periods_and_given_to_a_joiner(tmp_path):
    run = Run(averaging(exp_avg=2, exp_avg_sq=4), tmp_path)
    for step, averaged in [(2, ""), (4, "exp_avg"), (6, ""), (8, "exp_avg exp_avg_sq")]:
        a, b = run.train(step - 1)
        a.inner_step(), b.inner_step()
        means = {name: (a.moment(name) + b.moment(name)) / 2 for name in ("exp_avg", "exp_avg_sq")}
        run.turns.run([partial(island.method.after_inner_step, step, 16) for island in (a, b)])
        for island in (a, b):
            equal = [
                name for name, mean in means.items() if torch.allclose(island.moment(name), mean, atol=1e-6)
            ]
            assert equal == averaged.split()
    joiner = run.island(2)
    joiner.join()
    torch.testing.assert_close(joiner.optimizer.state_dict()["state"], a.optimizer.state_dict()["state"])


@pytest.mark.ci
def test_a_joiner_continues_with_the_outer_optimizer_state(tmp_path):
    run = Run(all_features(), tmp_path)
    run.train(9).append(run.island(2))
    first, _, joiner = run.train()
    assert joiner.digests() == first.digests()
    assert {tuple(event["participants"]) for event in events(joiner.folder, "round")} == {(0, 1, 2)}


def test_an_averaged_first_moment_does_not_blow_up_untrained_rows(tmp_path):
    _, island = Run(averaging(exp_avg=1), tmp_path).train(3)
    assert max(parameter.abs().max() for parameter in island.model.parameters()) < 0.05


def test_an_island_with_non_finite_moments_is_left_out_and_recovers(tmp_path):
    run = Run(averaging(exp_avg=1, exp_avg_sq=1), tmp_path)
    a, b = run.train(1)
    b.optimizer.state[b.model["rda_w"]]["exp_avg_sq"].fill_(torch.inf)
    run.train(4)
    assert [event["participants"] for event in events(a.folder, "round")] == [[0], [0, 1]]


@pytest.mark.parametrize(
    "key, value",
    [
        ("merge.method", "pigeon"), ("merge.rules", [{"match": "(", "method": "rda"}]), ("merge.rules", [3]),
        ("merge.rules", [{"match": "rda", "method": "rda", "lr_factor": 0}]), ("merge.iso_c_block", 0),
        ("merge.iso_c_block", "8"),
        ("merge.dare_drop", 1), ("outer.beta2", "x"), ("optimizer_state.wire", "int8"),
    ],
)  # fmt: skip
def test_the_hub_rebuilds_the_layout_and_rejects_bad_settings(key, value, tmp_path):
    method = Run(all_features(1), tmp_path).islands[0].method
    data = RunSpec.of("run", method.setup.settings, method.loop.fragments, False).to_json()
    assert RunSpec.from_json(data).merger().sizes(1, 3) == method.loop.session.wire.merge.sizes(1, 3)
    data["settings"][f"semi_sync.{key}"] = value
    with pytest.raises(ValueError, match=r"semi_sync|malformed"):
        RunSpec.from_json(data)
