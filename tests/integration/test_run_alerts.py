"""A real run that diverges is no success, and its hub's milestones hold the islands' model."""

import json

import torch
from safetensors.torch import load_file

from benchmarks.harness.real_run import local_run, write_config
from tests.helpers import event_schema
from torchtitan_diloco.checkpoint.milestones import milestones
from torchtitan_diloco.cli import dispatch


def test_a_run_whose_islands_all_diverge_fails_and_keeps_its_milestones(tmp_path, corpus, capsys):
    settings = (
        "--optimizer.lr 3.0 --transport.kind hub --syncer.save_every 100 --milestones.interval 10 "
        "--data.held_out 0.002 --validation.enable --validation.freq 10 --semi_sync.guard.loss_rise 0"
    )
    with local_run(tmp_path, write_config(tmp_path, corpus), *settings.split()) as run:
        assert run.end() == 1, run.output + run.errors
    assert "alert [diverged]: the held-out loss has diverged" in run.output
    assert event_schema.problems(run.events(0)) == []
    folder = run.island(0).parent
    assert dispatch(["status", str(folder), "--check"]) == 1
    at_hub, on_island = (
        milestones(folder / "syncer/milestones"),
        milestones(run.island(1) / "checkpoint/milestones"),
    )
    assert [one.step for one in at_hub] == [one.step for one in on_island] == [10, 20]
    assert [one.outer for one in at_hub] == [one.outer for one in on_island]

    capsys.readouterr()
    assert dispatch(["eval", str(folder / "syncer"), "--step", "10", "--json"]) == 0
    (validated,) = (event["loss"] for event in run.events(0, "validation") if event["step"] == 10)
    assert abs(json.loads(capsys.readouterr().out)["loss"] / validated - 1) < 1e-4
    for name, source in (("hub", ["--hub"]), ("island", ["--island", "0"])):
        assert (
            dispatch(
                ["export", str(folder), *source, "--format", "safetensors", "--to", str(tmp_path / name)]
            )
            == 0
        )
    first, second = (load_file(next((tmp_path / name).glob("*.safetensors"))) for name in ("hub", "island"))
    assert first.keys() == second.keys() and all(torch.equal(first[name], second[name]) for name in first)
