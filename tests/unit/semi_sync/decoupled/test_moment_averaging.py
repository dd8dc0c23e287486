"""Adam's moments are averaged under "decoupled", whichever merge a delta enters."""

from collections import defaultdict

import pytest
import torch

from harness.sites import setup_of, virtual_network
from tests.helpers.adam_toy import AdamToy, moments_of
from tests.helpers.counting_sites import Fleet
from tests.helpers.decoupled import config_of
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, MergeConfig, OptimizerStateConfig
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.net.outer_factory import build_merger
from torchtitan_diloco.outer.fragments import Fragment, Piece, TensorSpec
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.slots import MOMENTS
from torchtitan_diloco.semi_sync.methods.decoupled.method import Decoupled
from torchtitan_diloco.semi_sync.methods.decoupled.uplink import MomentForecast

FRAGMENT = Fragment(
    0, tuple(Piece(TensorSpec(name, (4,), torch.float32), 4 * i, 0, 4) for i, name in enumerate("ab"))
)
PERIODS = OptimizerStateConfig(exp_avg=2, exp_avg_sq=3, wire="fp32")


@pytest.mark.parametrize("rule", ["mean", "fisher"])
def test_a_merge_averages_each_due_moment_over_the_islands_that_sent_it(rule):
    merger = build_merger(CodecConfig(), MergeConfig(method=rule), PERIODS, [FRAGMENT], "run", 0, 2, True)

    def contribution(island, slot, value, **moments):
        names = [*moments, *["exp_avg_sq"] * (rule == "fisher")]
        values = dict.fromkeys(names, torch.full((8,), value))
        payload = merger.pack(0, slot, torch.ones(8).view(torch.uint8), values)
        assert payload.nbytes == sum(merger.sizes(0, slot, moments))
        return Contribution(island, 1, 10, payload, moments=moments)

    sent = [
        contribution(0, 7, 1.0, exp_avg=False, exp_avg_sq=True),
        contribution(1, 2, 7.0, exp_avg_sq=True),
        contribution(2, 5, 100.0),
    ]
    merged, _ = merger(0, sent, slot=7)
    torch.testing.assert_close(merged.whole(), torch.ones(8))
    torch.testing.assert_close(dict(merged.moments), {"exp_avg_sq": torch.full((8,), 5.0)})
    assert not merger(0, sent[2:], slot=5)[0].moments


def test_an_island_sends_moments_earlier_after_two_late_deltas():
    forecast = MomentForecast({"exp_avg": 4})
    due = lambda: [version for version in range(4) if forecast.due(0, version)]
    for missed, expected in ((0, 3), (2, 3), (1, 2), (0, 3)):
        forecast.sent(0, 10)
        forecast.merged(0, 11 + missed)
        assert due() == [expected]


def test_the_spec_survives_json():
    config = config_of(2, optimizer_state=PERIODS, fragments=1, overlap=0)
    settings = setup_of(config, 10, 0, AdamToy(0).replica, None, make_transport=None).settings
    spec = RunSpec.of("run", settings, [FRAGMENT], False)
    assert RunSpec.from_json(spec.to_json()) == spec


class AdamFleet(Fleet):
    """Checks that islands load every average that they receive.

    Attributes:
        averages: The hub's averages, by fragment and name, and then by version.
        loads: The number of averages that each island has loaded while training.
        joined: For each fragment, its own moments and the run's averages when an island last joined.
    """

    def __init__(self, network, folder, monkeypatch, step_s, steps, periods=PERIODS, **settings):
        super().__init__(network, folder, step_s, steps, optimizer_state=periods, **settings)
        for i, site in enumerate(self.sites):
            site.learner = AdamToy(i)
        self.averages, self.loads, self._held = defaultdict(dict), defaultdict(int), {}
        turn, join = Decoupled.turn, Decoupled.join

        def recorded_join(method, step):
            step, replica = join(method, step), method.setup.replica
            states = enumerate(method.outer.states) if replica.has_moments else ()
            self.joined = [(moments_of(replica, i), dict(state.extra)) for i, state in states]
            return step

        def checked_turn(method, step):
            before = [state.extra for state in method.outer.states]
            step = turn(method, step)
            for i, state in enumerate(method.outer.states):
                if state.extra.get("exp_avg") is not before[i].get("exp_avg"):
                    own = moments_of(method.setup.replica, i)
                    torch.testing.assert_close(own["exp_avg"], state.extra["exp_avg"])
                    self.loads[method.setup.island] += 1
            return step

        monkeypatch.setattr(Decoupled, "turn", checked_turn)
        monkeypatch.setattr(Decoupled, "join", recorded_join)

    def _observe(self, save, run, at_once=False):
        save(run, at_once)
        for i, state in enumerate(run.state.states):
            for name, average in state.extra.items():
                if average is not self._held.get((i, name)):
                    self._held[i, name] = self.averages[i, name][state.version] = average

    def assert_one_state(self):
        for site in self.sites:
            tensors = site.method.outer.tensors()
            torch.testing.assert_close(tensors, self.network.hub.run.state.tensors(), rtol=0, atol=0)


def test_every_period_has_an_average_of_all_islands_and_they_load_it(tmp_path, monkeypatch):
    with virtual_network() as network:
        fleet = AdamFleet(network, tmp_path, monkeypatch, [1.0, 1.5], 56)
        assert fleet.run() == ["done"] * 2
    for i, state in enumerate(network.hub.run.state.states):
        for name, period in PERIODS.periods.items():
            assert list(fleet.averages[i, name]) == list(range(period, state.version + 1, period))
            assert all((average[:2] > 0).all() for average in fleet.averages[i, name].values())
    assert fleet.loads[0] == fleet.loads[1] >= 6
    fleet.assert_one_state()


def test_an_island_that_is_always_late_enters_the_averages(tmp_path, monkeypatch):
    periods = OptimizerStateConfig(exp_avg=3)
    with virtual_network() as network:
        fleet = AdamFleet(
            network,
            tmp_path,
            monkeypatch,
            [1.0, 1.0],
            96,
            periods,
            uploads=[0.2, 9.0],
            options={"grace": 0.0},
        )
        assert fleet.run() == ["done"] * 2
    assert 1 not in network.store.journal[4].participants or 1 not in network.store.journal[6].participants
    assert any(average[1] > 0 for version, average in fleet.averages[0, "exp_avg"].items() if version < 10)
    fleet.assert_one_state()


def test_a_joiner_starts_from_the_averages_of_a_restarted_hub(tmp_path, monkeypatch):
    with virtual_network() as network:
        fleet = AdamFleet(network, tmp_path, monkeypatch, [1.0, 1.0], 64)
        first, joiner = fleet.sites
        fleet.clock.at(30, network.kill_hub)
        fleet.clock.at(31, network.start_hub)

        def join_late():
            fleet.clock.sleep(42)
            return joiner.run_job()

        assert fleet.run(first.run_job, join_late) == ["done"] * 2
    assert [averages.keys() for _, averages in fleet.joined] == [set(MOMENTS)] * 2
    for own, averages in fleet.joined:
        torch.testing.assert_close(own, averages)
    fleet.assert_one_state()


@pytest.mark.ci
@pytest.mark.parametrize(("away_s", "loads"), [(0, False), (40, True)])
def test_a_resumed_island_loads_only_averages_that_are_newer_than_its_checkpoint(
    tmp_path, monkeypatch, away_s, loads
):
    with virtual_network() as network:
        fleet = AdamFleet(network, tmp_path, monkeypatch, [1.0, 1.0], 96, OptimizerStateConfig(exp_avg=4))
        stays, stops = fleet.sites

        saved = {}

        def stop_and_resume():
            assert stops.run_job(41.0) == "walltime"
            saved.update(moments_of(stops.learner.replica, 0))
            fleet.clock.sleep(away_s)
            return stops.run_job()

        assert fleet.run(stays.run_job, stop_and_resume) == ["done"] * 2
    own, averages = fleet.joined[0]
    assert not torch.allclose(saved["exp_avg"], averages["exp_avg"], atol=0.01)
    torch.testing.assert_close(own["exp_avg"], (averages if loads else saved)["exp_avg"])
    fleet.assert_one_state()
