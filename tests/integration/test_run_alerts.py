"""Real runs: one that diverges is no success and keeps its milestones, and one that is amended pushes its end."""

import json

import pytest
import torch
from safetensors.torch import load_file

from harness.real_run import local_run, write_config
from tests.helpers import event_schema
from tests.helpers.webhook import SECRET, webhook
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.store.milestones import list_milestones


def test_a_run_whose_islands_all_diverge_fails_and_keeps_its_milestones(tmp_path, corpus, capsys):
    settings = (
        "--optimizer.lr 3.0 --transport.kind hub --hub.save_every 100 --milestones.interval 10 "
        "--data.held_out 0.002 --validation.enable --validation.freq 10 --semi_sync.guard.loss_rise 0"
    )
    with local_run(tmp_path, write_config(tmp_path, corpus), *settings.split()) as run:
        assert run.end() == 1, run.output + run.errors
    assert "alert [diverged]: the held-out loss has diverged" in run.output
    assert event_schema.problems(run.events(0)) == []
    folder = run.island(0).parent
    assert dispatch(["status", str(folder), "--check"]) == 1
    at_hub, on_island = (
        list_milestones(folder / "syncer/milestones"),
        list_milestones(run.island(1) / "checkpoint/milestones"),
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
                ["export", str(folder), *source, "--format", "safetensors", "--output", str(tmp_path / name)]
            )
            == 0
        )
    first, second = (load_file(next((tmp_path / name).glob("*.safetensors"))) for name in ("hub", "island"))
    assert first.keys() == second.keys() and all(torch.equal(first[name], second[name]) for name in first)


@pytest.mark.parametrize(
    "link", ["--transport.kind gloo", "--transport.kind hub --semi_sync.method decoupled"]
)
def test_a_run_scales_the_rate_of_all_islands_and_pushes_its_end_once(link, tmp_path, corpus):
    with webhook(tmp_path / "webhook") as hook:
        settings = f"{link} --training.steps 40 --debug.pace_step_seconds 0.2 --lr_scheduler.decay_ratio 0"
        config = write_config(tmp_path, corpus)
        with local_run(tmp_path, config, *settings.split(), "--alerts.webhook_file", str(hook.file)) as run:
            run.until_step(1)
            assert dispatch(["amend", str(run.island(0).parent), "--lr-scale", "0.5"]) == 0
            assert run.end() == 0, run.output + run.errors
    assert hook.events() == [("finished", None)]
    for island in (0, 1):
        assert run.events(island, "inner")[-1]["lr"] == pytest.approx(0.5e-3)
        assert event_schema.problems(run.events(island)) == []
    assert (
        SECRET
        not in run.output + run.errors + run.logs() + (run.island(0).parent / "config.toml").read_text()
    )
