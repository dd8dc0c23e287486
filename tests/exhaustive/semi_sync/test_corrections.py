"""A learning rate that the guard rejects on every island, and `amend --lr-scale` as the way out."""

from functools import partial

import pytest

from harness.events import events
from harness.guarded_runs import METHODS, Case, GuardedSite, Learner, times
from harness.settings import semi_sync_config
from harness.sites import virtual_network
from tests.helpers import event_schema
from tests.helpers.liveness.operated_hub import operated
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.net.hub_commands import AmendmentEntry
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.alerts import alerts_of
from torchtitan_diloco.outer.history.amendments import LR_SCALE
from torchtitan_diloco.outer.history.rollback import rollbacks_of, rolled_back
from torchtitan_diloco.store.amendment_requests import ask
from torchtitan_diloco.store.events import ALL_REJECTED, AWAITS_CORRECTION

STEPS = 400
DEFAULTS = ("streaming, defaults", "decoupled, defaults")
HEALTHY = (times(1),) * 2
slow = partial(pytest.param, marks=pytest.mark.slow)


class Sensitive(Learner):
    """This small model survives ten times its rate, so the scale counts twice."""

    def begin(self, method, setup):
        super().begin(method, setup)
        self._lr_scale = lambda: method.lr_scale() ** 2


class Run:
    """Two islands whose rate is healthy until it is amended to ten times as much."""

    def __init__(self, network, folder, method, islands=HEALTHY):
        self.network, self.folder = network, folder
        config = semi_sync_config({"sync_every": 10, "num_islands": len(islands), **METHODS[method]})
        case = Case(islands, steps=STEPS, decays=False)
        self.sites = [
            GuardedSite(
                network, config, STEPS, IslandConfig(id=i), Sensitive(case, i, config.sync_every), folder, 1.0
            )
            for i in range(len(islands))
        ]

    def amend(self, scale, where):
        name = f"{self.network.clock.now:012.3f}"
        if where == "hub":
            self.network.hub.request_amendment(AmendmentEntry(name, {LR_SCALE: scale}))
        else:
            ask(self.folder / f"island-{where}", name, {LR_SCALE: scale})

    def jobs(self, *islands, seconds=1e9):
        ends = {}
        for island in islands:
            self.network.clock.spawn(lambda i=island: ends.update({i: self.sites[i].run_job(seconds)}))
        self.network.clock.run(self.network.clock.now + 100 * STEPS, lambda: len(ends) == len(islands))
        return [ends[island] for island in islands]

    def of(self, island, *kinds):
        return events(self.folder / f"island-{island}", *kinds)

    def pending(self):
        return [text for text in alerts_of(read_folders(self.folder)) if "is pending" in text]

    def scales(self):
        return [each.changes[LR_SCALE][1] for each in self.network.hub.run.amendments]


@pytest.fixture
def run_of(tmp_path):
    with virtual_network() as network:
        yield partial(Run, network, tmp_path)


def mistype(run):
    run.network.clock.at(100, partial(run.amend, 10.0, "hub"))


@pytest.mark.slow
@pytest.mark.parametrize("method", [slow(DEFAULTS[0]), DEFAULTS[1]])
@pytest.mark.parametrize("where", ["hub", slow(1)])
def test_a_correction_reaches_islands_that_are_all_on_probation(run_of, method, where):
    run = run_of(method)
    mistype(run)
    rejected = lambda: all(len(run.of(island, "outlier")) >= 2 for island in (0, 1))

    def correct():
        while not rejected():
            run.network.clock.sleep(5)
        run.amend(1.0, where)

    run.network.clock.spawn(correct)
    assert run.jobs(0, 1) == ["done"] * 2
    assert run.scales() == [10.0, 1.0]
    for island in (0, 1):
        assert run.of(island, "outlier")[-1]["step"] < 250
        assert any(island in event["participants"] for event in run.of(island, "round")[-8:])


@pytest.mark.slow
@pytest.mark.parametrize("method", [DEFAULTS[0], slow(DEFAULTS[1])])
@pytest.mark.parametrize("where", [slow("hub"), 1])
def test_jobs_wait_for_one_correction_without_training(run_of, monkeypatch, method, where):
    run = run_of(method)
    mistype(run)
    for island, end in enumerate(run.jobs(0, 1)):
        assert "likely cause is `amend --lr-scale 10`" in end and "amend RUN --lr-scale 1`" in end
        assert run.sites[island].method.setup.drain.phase == ALL_REJECTED
        assert run.of(island, "alert")[-1]["kind"] == ALL_REJECTED
        assert event_schema.problems(run.of(island, "alert", "outlier")) == []

    monkeypatch.setenv(AWAITS_CORRECTION, "yes")
    trained = [site.trained for site in run.sites]
    assert all("the run has not changed" in end for end in run.jobs(0, 1))
    assert [site.trained for site in run.sites] == trained

    # The sites never run at the same time again.
    assert not run.pending()
    run.amend(1.0, where)
    if where != "hub":  # this hub stores no reports
        (remark,) = run.pending()
        assert remark.startswith("island 1: `amend --lr-scale 1` is pending")
    rejections = [len(run.of(island, "outlier")) for island in (0, 1)]
    assert run.jobs(1, seconds=80) == ["walltime"]
    assert run.scales() == [10.0, 1.0] and not run.pending()
    assert run.jobs(0) == ["done"]
    assert [len(run.of(island, "outlier")) for island in (0, 1)] == rejections
    assert 0 in run.of(0, "round")[-1]["participants"]


@pytest.mark.slow
@pytest.mark.parametrize("method", DEFAULTS)
def test_a_lower_scale_cures_the_files_own_rate(run_of, method):
    run = run_of(method, (times(100, 0.2),))
    (end,) = run.jobs(0)
    assert "too high an optimizer.lr" in end
    run.amend(0.1, 0)
    assert run.jobs(0) == ["done"] and run.scales() == [0.1]


@pytest.mark.slow
@pytest.mark.parametrize("method", DEFAULTS)
def test_an_island_that_stopped_alone_ends_once_the_others_are_merged_without_it(run_of, monkeypatch, method):
    run = run_of(method, (times(1), times(100, 0.2)))
    assert run.jobs(0, 1, seconds=60) == ["walltime"] * 2
    assert "likely cause" in run.jobs(1)[0]
    monkeypatch.setenv(AWAITS_CORRECTION, "yes")
    assert run.jobs(0, seconds=60) == ["walltime"]
    healthy, faulty = run.jobs(0, 1)
    assert healthy == "done" and faulty.startswith("semi_sync.guard.max_rejections")


@pytest.mark.slow
@pytest.mark.parametrize("method", DEFAULTS)
def test_a_restarted_island_stays_until_another_sites_correction_is_merged(run_of, method):
    run = run_of(method)
    mistype(run)
    assert all("likely cause" in end for end in run.jobs(0, 1))
    run.amend(1.0, 1)
    assert run.jobs(0, 1) == ["done"] * 2
    assert run.scales() == [10.0, 1.0]


@pytest.mark.slow
def test_a_rollback_ends_a_correction_that_it_undoes(run_of, caplog):
    run = run_of(DEFAULTS[0], HEALTHY[:1])
    network, (site,) = run.network, run.sites
    mistype(run)
    scales = set()

    def wait_until(condition):
        while not condition():
            network.clock.sleep(0.5)

    def operate():
        network.clock.sleep(55)
        state = network.hub.run.state.copy()
        wait_until(lambda: site.method.loop.lr_scales.rejected)
        run.amend(0.5, 0)
        wait_until(lambda: site.method.loop.lr_scales.corrected)
        network.clock.sleep(3)
        state.rollbacks = rollbacks_of(rolled_back(state.describe(), 50, ()))
        network.store.journal.clear()
        network.hub.roll_back(state)
        network.changes += 1
        wait_until(lambda: site.method.rollbacks and site.step < 100)
        while not site.done:
            scales.add(site.method.lr_scale())
            network.clock.sleep(1)

    network.clock.spawn(operate)
    assert run.jobs(0) == ["done"]
    assert scales == {1.0}
    assert f"({LR_SCALE} = 10.0)" in caplog.text and f"({LR_SCALE} = 0.5)" in caplog.text


def test_the_status_of_a_hub_shows_its_pending_correction_to_a_stopped_island(tmp_path):
    with operated(tmp_path, 0, actions=()) as search:
        hub = search.deployment

        def remarks():
            return [text for text in alerts_of(hub.reports.run()) if "is pending" in text]

        search.begin()
        search.run(1000, lambda: search.history.merges)
        search.sites[0].method.setup.trace.alert(ALL_REJECTED, "stopped")
        search.clock.run(1000, lambda: hub.reports.run().islands[0].summary.alerts)
        assert not remarks()
        hub.hub.request_amendment(AmendmentEntry("correction", {LR_SCALE: 0.5}))
        (remark,) = remarks()
        assert remark.startswith("island 0: `amend --lr-scale 0.5` is pending")
