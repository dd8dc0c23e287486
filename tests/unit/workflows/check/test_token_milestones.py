"""A ``milestones.tokens`` whose milestones would fill the disk is refused."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.workflows.check import findings

RUN = """
model = { name = "qwen3", flavor = "14B" }
training = { tokens = "2T", seq_len = 4096, local_batch_size = 1 }
"""
TERABYTE = 10**12


@pytest.fixture(autouse=True)
def disk(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=TERABYTE))


def errors(every, more="", **arguments):
    Path("run.toml").write_text(f"{RUN}milestones.tokens = {every}\n{more}")
    return findings.errors_in(findings.check(load_config("run.toml", **arguments), findings.UNCHECKED_ISLAND))


@pytest.mark.parametrize("more", ["", "slurm.nodes = 16"])
def test_a_forgotten_suffix_is_refused_on_any_machine(more):
    (error,) = errors(500, more)
    assert "asks for 4,000,000,000 milestones" in error and "such as 100_000_000_000 for 20" in error


def test_a_new_run_on_this_machine_needs_the_space():
    assert errors('"500B"') == []
    (error,) = errors('"50B"')
    assert "its 40 milestones are never pruned" in error


def test_this_disk_stops_no_run_at_other_sites_and_nothing_stops_one_that_has_begun():
    assert errors('"50B"', "slurm.nodes = 16") == []
    begun = RunDefaults(load_config("run.toml").defaults.values, DefaultsSource.RUN)
    assert errors('"50B"', defaults=begun) == errors(500, defaults=begun) == []
