"""The links of the gossip benchmark are those of the paper, and the docs hold its published figures."""

import json

import pytest

from benchmarks import gossip_utilization as benchmark
from benchmarks.gossip_utilization import Run
from harness.releases import REPO

PAPER = {"diloco": (36, 53), "global_m1": (56, 100), "global_m1_local_m2": (36, 66)}


@pytest.mark.parametrize("arm", PAPER)
def test_the_ideal_figures_of_eight_islands_are_the_papers(arm):
    ideal = [100 * benchmark.ideal(Run(arm, link, 8, 3, 0.2)) for link in benchmark.LINKS]
    assert ideal == pytest.approx(PAPER[arm], abs=0.5)


def test_the_warm_up_and_the_final_average_do_not_count():
    run = Run("global_m1", 53, islands=2, rounds=3, pace_s=0.1)
    events = [{"event": "join", "t": 0}]
    events += [{"event": "round", "committed": True, "t": t} for t in (100, 120, 140, 900)]
    assert benchmark.utilization(run, [benchmark.measured_rounds(run, events)] * 2) == pytest.approx(0.5)


def test_the_link_is_slow_from_the_last_join_to_the_last_measured_round():
    run = Run("global_m1", 53, islands=2, rounds=2, pace_s=0.1)
    events = [{"event": "join"}] + [{"event": "round", "committed": True}] * 2
    slow = [benchmark.is_under_way(run, [events, events[:count]]) for count in range(4)]
    assert slow == [False, True, True, False]


def test_the_docs_hold_the_published_figures():
    runs = json.loads((REPO / "benchmarks/results/gossip.json").read_text())["runs"]
    page = (REPO / "benchmarks/figures.md").read_text()
    for arm in benchmark.ARMS:
        slower, faster = (f"{run['utilization']:.0%}" for run in runs if run["arm"] == arm)
        papers = [f" {percent}% " for percent in PAPER[arm]] if arm in PAPER else [" ", " "]
        assert f"| {slower} |{papers[0]}| {faster} |{papers[1]}|\n" in page
    assert not any(run["missed_partners"] for run in runs)
