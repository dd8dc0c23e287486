"""The hub paces itself to its sites, and a site that is behind catches up. The 14B recipe, in the simulator."""

import math
import re
from dataclasses import replace

import pytest

from harness.events import events
from harness.simulation import GBIT, Fault, Hardware, simulate
from tests.helpers.liveness.slow_links import COARSE, INTERVAL_S, STEP_S, findings
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.exchange.hub_client.state_transfer import LogReader
from torchtitan_diloco.hub.core import coordinator
from torchtitan_diloco.hub.health import Backlog, HubHealth
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import headline, run_status
from torchtitan_diloco.workflows.plan.estimate import estimate

ALWAYS = [(0.0, math.inf)]
UNPACED = {"hub.max_stretch": 1.0}


def two_sites(folder, gbit=2.0, jobs=ALWAYS, faults=(), **overrides):
    """Island 2 has the link and the jobs, beside the fastest island."""
    hardware = Hardware((2.0, 2.0, gbit), 10.0, step_s=STEP_S)
    return simulate(folder, {1: ALWAYS, 2: jobs}, faults, hardware, COARSE | overrides)


def alerts(folder):
    return {event["kind"] for event in events(folder / "island-2", "alert") if event["message"]}


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=10, sweep=500))
def test_a_returning_site_gets_level_and_every_sites_tokens_are_useful(tmp_path, seed):
    assert findings(tmp_path, seed) == {}


@pytest.mark.release
@pytest.mark.parametrize(
    ("overrides", "expected"),
    [({}, {"slow rejoin"}), (UNPACED, {"slow rejoin", "joiner stays behind", "member falls behind"})],
    ids=["always the log", "and no pacing"],
)
def test_the_search_finds_the_missing_safeguards(tmp_path, monkeypatch, overrides, expected):
    monkeypatch.setattr(coordinator, "outweighs", lambda *_: False)
    monkeypatch.setattr(LogReader, "is_slower", lambda *_: False)
    found = {}
    for seed in range(40):
        found |= findings(tmp_path / str(seed), seed, overrides)
        if expected <= found.keys():
            break
    print(seed, found)
    assert expected <= found.keys()


@pytest.mark.slow
def test_pacing_changes_no_slot_on_the_recipes_links(tmp_path):
    def merges(name, overrides):
        calendar = {0: ALWAYS, 1: ALWAYS, 2: [(0.0, 1100.0)]}
        with simulate(tmp_path / name, calendar, [Fault("crash", 0, 1500.0)], overrides=overrides) as run:
            run.run_until(2000)
            return run.merged

    paced = merges("paced", {})
    assert len(paced) > 300 and paced == merges("unpaced", UNPACED)


@pytest.mark.sample(1)
@pytest.mark.parametrize("fragments", [2, pytest.param(20, marks=pytest.mark.slow)])
@pytest.mark.parametrize("direction", ["upload", "download"])
def test_the_interval_follows_a_slow_link_and_returns(tmp_path, direction, fragments, caplog):
    caplog.set_level("INFO", "torchtitan_diloco.hub.core.pacing")
    calendar = {1: ALWAYS, 2: ALWAYS}
    overrides = {"lighthouse.patience_s": 60.0}
    with two_sites(tmp_path) if fragments == 2 else simulate(tmp_path, calendar, overrides=overrides) as run:
        rates = run.sites[2].link.rates
        run.run_until(900)
        rates[direction] = 0.2 * GBIT  # for 314 s per interval
        run.run_until(3600)
        assert run.period_s(since=2200) == pytest.approx(330, rel=0.1) and run.lag(2) <= 1
        rates[direction] = GBIT
        run.run_until(4600)
        assert run.period_s(since=4100) == pytest.approx(INTERVAL_S, rel=0.1)
        merged, useful = run.tokens(2)
        assert useful > 0.98 * merged and not run.alerts and not alerts(tmp_path)
    logged = [int(steps) for steps in re.findall(r"merging about every (\d+) steps", caplog.text)]
    assert logged[0] > 1.5 * run.config.semi_sync.sync_every >= logged[-1]


@pytest.mark.parametrize("direction", [pytest.param("upload", marks=pytest.mark.slow), "download"])
def test_past_the_bound_the_hub_names_the_site_and_the_rates(tmp_path, direction):
    with two_sites(tmp_path) as run:
        rates = run.sites[2].link.rates
        run.run_until(900)
        rates[direction] = 0.07 * GBIT
        run.run_until(5000)
        assert run.period_s(since=2000) <= 4.1 * INTERVAL_S and not run.endings
        backlog = Backlog(run.hub)
        backlog.sample(False, False)
        health = HubHealth(run.hub.run, None, "", backlog=backlog)
        health.check()
        text = health.report().alerts["site_behind"]
        figures = [float(figure) * run.scale for figure in re.findall(r"(\S+) Mbit/s", text)]
        assert f"island 2 {direction}s" in text and figures == pytest.approx([70, 113, 452], rel=0.1)
        rates[direction] = 2 * GBIT
        run.run_until(6500)
        assert run.hub.rounds.pacing.alert() == ""


@pytest.mark.parametrize(
    ("gbit", "stop"),
    [
        (0.4, 1570),
        *(pytest.param(0.2, stop, marks=pytest.mark.slow) for stop in range(1500, 1800, 50)),
    ],
)
def test_the_save_at_a_walltime_is_not_taken_for_a_slow_link(tmp_path, gbit, stop):
    """The site uploads before and after a save of ten minutes, and slots give up on both uploads."""
    with two_sites(tmp_path, gbit, jobs=[(0, stop)]) as run:
        run.run_until(stop + 1500)
        assert run.endings == [(2, "walltime")] and not run.alerts


@pytest.mark.parametrize(("gbit", "max_rate"), [(0.07, 0.0), (3.0, 70.0)])
def test_plan_predicts_the_bound_and_warns(tmp_path, gbit, max_rate):
    with two_sites(tmp_path, gbit=gbit) as run:
        capped = run.scenario.changed({"transport.max_rate": max_rate}).islands[2]
        plan = estimate(replace(run.scenario, islands=(*run.scenario.islands[:2], capped)))
    assert plan.sync_period_s == pytest.approx(4 * INTERVAL_S, rel=0.01)
    assert any(re.match(r"island 2 needs .* will fall behind", text) for text in plan.warnings)


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [False, True], ids=["joiner", "member"])
@pytest.mark.parametrize(("missed", "takes_state"), [(4, False), (13, True), (25, True)])
def test_a_site_takes_the_quicker_of_the_log_and_the_state(tmp_path, is_running, missed, takes_state):
    """The state has the bytes of 15 intervals of results, but takes the time of 9."""
    back = 900 + missed * INTERVAL_S
    absence = {"jobs": [(0, 900), (back, math.inf)]}
    if is_running:
        absence = {"faults": [Fault("dead link", 2, 900, back - 900)]}
    with two_sites(tmp_path, **absence) as run:
        run.run_until(back + 1600)
        downloaded = sum(event["bytes"] for event in events(tmp_path / "island-2", "heal")) * run.scale
        replayed = len(run.sites[2].method.loop.session.transport.replayed)
        assert (downloaded > 118e9) == takes_state and replayed < 22 and run.lag(2) <= 1


@pytest.mark.parametrize("adaptive", [pytest.param(True, marks=pytest.mark.slow), False])
def test_status_weighs_tokens_as_the_hub_does_and_lasting_staleness_is_an_alert(tmp_path, adaptive):
    with two_sites(tmp_path, gbit=0.3, **UNPACED, **{"semi_sync.outer.adaptive": adaptive}) as run:
        run.run_until(9000)
        assert "stale" in alerts(tmp_path)
        run.sites[2].link.rates |= {"upload": 5 * GBIT, "download": 5 * GBIT}
        run.run_until(11000)
        merged, useful = run.tokens(2)
    status = run_status(read_folders(tmp_path))
    row = status["islands"][-1]
    assert useful < merged / 2 and row["tokens_merged"] - row["tokens_useful"] == pytest.approx(
        merged - useful
    )
    assert f"({status['tokens_useful']:,} useful)" in headline(status)
    assert "island 2's deltas were late" in " ".join(status["warnings"])
    assert "stale" not in read_folders(tmp_path).summaries()[2].alerts
