"""`plan` is as accurate as benchmarks/figures.md says."""

import json
import statistics
import subprocess
import sys
from dataclasses import replace

import pytest

from benchmarks.goodput_fit import PAPER
from benchmarks.plan_accuracy import cases, scenario, sync_paths
from harness.releases import REPO
from torchtitan_diloco.cli import plan
from torchtitan_diloco.util.versions import TITAN_03
from torchtitan_diloco.workflows.plan.timing import predict


def test_diloco_predictions_are_within_a_tenth_of_the_measurements():
    diloco = [
        (run, described)
        for run, described in cases()
        if described.config.semi_sync.method in ("diloco", "decoupled")
    ]
    assert len(diloco) >= 4
    for run, described in diloco:
        assert predict(described).utilization == pytest.approx(run["utilization"], rel=0.1)


@pytest.mark.parametrize("rate_mbit, measured", [(5.18, 0.332), (10.36, 0.494), (10.36, 0.484)])
def test_so_are_those_for_six_blocking_islands_that_each_have_one_uplink(rate_mbit, measured):
    """The utilizations were recorded over gloo on an emulated network."""
    settings = {"semi_sync.num_islands": 6, "semi_sync.sync_every": 1, "transport.streams": 1}
    described = scenario({"rate_mbit": rate_mbit, "delay_ms": 5.0}, settings, step_s=6.0)
    assert predict(replace(described, parameters=10**6)).utilization == pytest.approx(measured, rel=0.1)


def test_the_path_of_a_sync_is_within_15_percent_at_the_fitted_size():
    fitted = [(run, path) for run, path in sync_paths() if run["parameters"] > 150e6]
    assert {(run["transport"], run["gateways"]) for run, _ in fitted} >= {("lighthouse", 4), ("hub", 4)}
    for run, path in fitted:
        assert path == pytest.approx(run["path"], rel=0.15)


@pytest.mark.slow
def test_gpu_memory_agrees_with_the_memory_tracker():
    command = [sys.executable, "-m", "benchmarks.gpu_memory", "--cases", "14b", "8b-full"]
    lines = subprocess.check_output(command, cwd=REPO, text=True).splitlines()
    # The estimate must hold at a site with TorchTitan 0.3. Later versions need less for a step of the 14B recipe.
    most = 1.05 if TITAN_03 else 1.35
    ratios = [float(line.split()[-1]) for line in lines[-2:]]
    assert min(ratios) >= 0.95 and max(ratios) <= most


def test_the_defaults_reproduce_the_papers_table(capsys):
    plan.main(["goodput", "--json", "--days", "2"])
    table = json.loads(capsys.readouterr().out)["table"]
    assert list(table) == list(PAPER)
    errors = [abs(a - b) for row in PAPER for a, b in zip(table[row], PAPER[row], strict=True)]
    assert max(errors) <= 5 and statistics.mean(errors) <= 2
