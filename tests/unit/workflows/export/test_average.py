"""`--average` gives the mean of the single exports, from one history."""

import json
from dataclasses import replace

import pytest
import torch

from tests.unit.workflows.export.test_export import read
from torchtitan_diloco import cli
from torchtitan_diloco.cli.export import select
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.fragments import fingerprint
from torchtitan_diloco.outer.history import lineage
from torchtitan_diloco.outer.history.lineage import Origin, Takeover
from torchtitan_diloco.outer.history.rollback import Rollback, to_json
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.store.commit_marker import CommitMarker, hashed, write_marker
from torchtitan_diloco.store.milestones import MilestoneWriter
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.store.outer_state import write_outer
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.workflows.export import checkpoints
from torchtitan_diloco.workflows.export.model import BlankModel

CONFIG = """
model = { name = "llama3", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 32, hf_assets_path = "bundled:bpe2048" }
semi_sync = { fragments = 2 }
"""


class Site:
    """An island's folder. Each round of its states is ten steps."""

    def __init__(self, run):
        cpu.install()
        self.run = run
        self.record = None
        self.place = run / "island-0" / "checkpoint"
        (run / "config.toml").write_text(CONFIG)
        config = load_config(run / "config.toml").config
        self.fragments = partition(config.semi_sync, BlankModel(config).specs)
        anchors = [torch.zeros(each.numel) for each in self.fragments]
        self.first = OuterState.found(self.fragments, OuterSGD(1.0, 0.0, False), anchors)

    def train(self, state, rounds, seed=0, kept=True, asked=None):
        state = state.copy()
        for slot in range(state.slot, state.slot + 2 * rounds):
            fragment = slot % 2
            delta = torch.randn(
                self.fragments[fragment].numel, generator=torch.Generator().manual_seed(seed + slot)
            )
            result = state.outer_step(fragment, slot)(Merged.of(delta))
            state.commit(slot, fragment, result, [0], 10, {}, {0: {}}, asked or {})
            if fragment and kept:
                self.keep(state)
        return state

    def write(self, folder, state, **more):
        outer = state.describe() | more
        write_outer(folder, {"outer": outer, "own": {"layout": fingerprint(self.fragments)}}, state.tensors())
        if self.record:
            self.record.write(folder)
        return {file.name: hashed(file) for file in folder.iterdir()}, outer, None

    def keep(self, state, **more):
        writer = MilestoneWriter(self.place / "milestones", interval=10, keep=0)
        writer.offer(5 * state.slot, lambda folder: self.write(folder, state, **more))

    def save(self, state, **more):
        folder = self.place / f"step-{5 * state.slot}"
        self.write(folder, state, **more)
        write_marker(folder, CommitMarker(step=5 * state.slot, number=1, files={}, states=("model",)))

    def steps(self, average, step=None, run=None):
        return select(run or self.run, None, None, step, False, average)[0].averaged_steps


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.ci
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_export_is_the_rounded_mean_of_the_single_exports(site, tmp_path, capsys, monkeypatch, dtype):
    monkeypatch.setattr(checkpoints, "AVERAGED_AT_ONCE", 20_000)
    site.train(site.first, 6)

    def export(name, *options):
        assert cli.dispatch(["export", str(site.run), "-o", str(tmp_path / name), *options]) == 0
        return read(tmp_path / name)

    singles = [export(step, "--step", step) for step in ("40", "50", "60")]
    mean = export("mean", "--average", "3", "--dtype", dtype)
    assert mean.keys() == singles[0].keys()
    for name, tensor in mean.items():
        expected = torch.stack([single[name].double() for single in singles]).mean(0)
        torch.testing.assert_close(tensor.double(), expected, rtol=torch.finfo(tensor.dtype).eps, atol=1e-12)
    assert "the mean of the milestones of steps 40, 50, 60" in capsys.readouterr().out
    assert json.loads((tmp_path / "mean/averaged.json").read_text()) == {"steps": [40, 50, 60]}


def test_the_window_ends_at_the_step_or_the_milestone_that_is_named(site):
    site.train(site.first, 9)
    assert site.steps("auto") == [60, 70, 80, 90]
    assert site.steps(2, step=50) == site.steps(2, run=site.place / "milestones/step-50") == [40, 50]


@pytest.mark.parametrize(
    "schedule, windows",
    [
        ({"decay_ratio": 0.0}, {60: [40, 50, 60], 90: [60, 70, 80, 90], 120: [80, 90, 100, 110, 120]}),
        ({"decay_ratio": 0.5}, {60: [40, 50, 60], 70: [60, 70], 90: [], 120: []}),
        ({"decay_type": "cosine", "min_lr_factor": 0.1}, {120: []}),
    ],
)
def test_auto_averages_less_as_the_rate_decays_and_leaves_the_final_model(site, capsys, schedule, windows):
    section = {"warmup_steps": 0, "min_lr_factor": 0.0, "decay_type": "linear"} | schedule
    site.record = ModelRecord({}, {"job": {"base": ""}, "training": {"steps": 120}, "lr_scheduler": section})
    site.train(site.first, 12)
    assert {step: site.steps("auto", step) for step in windows} == windows
    assert "only the milestone" not in capsys.readouterr().err


def test_no_mean_spans_a_stage_that_changes_the_shares(site):
    def stage(name, weights):
        return {name: {"data.sources.weight": [{}, weights]}}

    state = site.train(site.train(site.first, 8), 4, asked=stage("1", {"web": 1, "new": 1}))
    assert site.steps("auto", 80) == [60, 70, 80] and site.steps("auto", 100) == []
    with pytest.raises(UserError, match=r"the mixture has changed since step 90.*give at most 3"):
        site.steps(4)
    site.train(state, 6, asked=stage("2", {"web": 2, "new": 2}))
    assert site.steps("auto") == [150, 160, 170, 180]


def test_no_mean_spans_an_edit_of_the_weights(site):
    state = site.first
    for weight, rounds in ((1.0, 8), (9.0, 1)):
        data = {"shared": True, "sources": [{"weight": 1.0}, {"weight": weight}]}
        site.record = ModelRecord({}, {"data": data})
        state = site.train(state, rounds)
    assert site.steps("auto", 80) == [60, 70, 80] and site.steps("auto") == []


def test_auto_leaves_a_final_model_whose_schedule_is_not_recorded(site):
    site.train(site.first, 6)
    (site.place / "milestones/step-60/final").touch()
    assert site.steps("auto") == [] and site.steps("auto", 50) == [40, 50]


def test_the_window_of_a_branch_counts_from_its_first_step(site, capsys):
    origin = site.train(site.first, 10, kept=False)
    origin.origin = Origin("weights", step=100)
    site.train(origin, 6)
    assert site.steps("auto") == [140, 150, 160] and not capsys.readouterr().err
    site.steps(6)
    assert "likely to be worse" in capsys.readouterr().err


def test_a_mean_warns_of_a_newer_model_as_well_as_of_its_window(site, capsys):
    site.save(site.train(site.train(site.first, 1), 1, kept=False))
    site.steps("auto")
    printed = capsys.readouterr().err
    assert "is not the run's final model" in printed and "only the milestone" in printed


@pytest.mark.parametrize(
    "rounds, average, warning", [(9, 4, ""), (9, 8, "likely to be worse"), (1, "auto", "only the")]
)
def test_a_window_that_cannot_help_gets_a_warning(site, capsys, rounds, average, warning):
    site.train(site.first, rounds)
    site.steps(average)
    printed = capsys.readouterr().err
    assert warning in printed if warning else not printed


@pytest.mark.parametrize(
    "average, step, message",
    [(4, None, "has only 3"), (0, None, "at least 1"), (2, 40, r"steps \[10, 20, 30\]")],
)
def test_a_window_that_does_not_exist_is_refused(site, average, step, message):
    site.save(site.train(site.train(site.first, 3), 1, kept=False))
    with pytest.raises(UserError, match=f"--average: .*{message}"):
        site.steps(average, step)


def test_a_run_without_milestones_is_refused(site):
    site.save(site.train(site.first, 1, kept=False))
    with pytest.raises(UserError, match=r"set milestones\.interval"):
        site.steps("auto")


@pytest.mark.parametrize("trail", [512, 1], ids=["within the trail", "beyond it"])
def test_the_milestones_of_a_lost_fork_are_left_out(site, monkeypatch, trail):
    monkeypatch.setattr(lineage, "KEPT", trail)
    common = site.train(site.first, 2)
    site.train(common, 2, seed=100)
    winner = common.copy()
    winner.takeovers = (Takeover(4, (2, 2), 1, is_automatic=True),)
    winner = site.train(winner, 3, kept=False)
    site.save(winner)
    assert site.steps(2) == [10, 20]
    site.train(winner, 1)
    assert site.steps(3) == [10, 20, 60]


def test_the_milestones_that_a_rollback_has_discarded_are_left_out(site):
    target = site.train(site.first, 2)
    site.train(target, 2)
    rollbacks = to_json([Rollback(generation=7, slot=4, step=20, lineage="", versions=(2, 2), positions={})])
    site.keep(site.train(target, 3, seed=100, kept=False), rollbacks=rollbacks)
    assert site.steps(3) == site.steps(3, run=site.place / "milestones/step-50") == [10, 20, 50]


def test_frozen_parameters_need_a_checkpoint(site):
    site.train(site.first, 2)
    chosen, _ = select(site.run, None, None, None, False, 2)
    with pytest.raises(UserError, match="lacks this model's frozen parameters"):
        chosen.with_model()
    site.save(site.train(site.train(site.first, 2, kept=False), 1, kept=False))
    chosen, _ = select(site.run, None, None, None, False, 2)
    assert replace(chosen, earlier=()).with_model().step == 30


def test_a_milestone_that_is_pruned_meanwhile_is_reported(site):
    site.train(site.first, 2)
    chosen, config = select(site.run, None, None, None, False, 2)
    parts = BlankModel(config).global_parameters(chosen)
    chosen.earlier[0].folder.rename(site.run / "gone")
    with pytest.raises(UserError, match="repeat the command"):
        list(parts)
