"""The commands of the pages about running, models and evaluation, as written, in the order of each page."""

import json

import pytest

from harness.events import events
from tests.helpers.doc_pages import blocks, follow
from torchtitan_diloco.cli import validate


@pytest.mark.timeout(600)
def test_a_finished_run_continues_and_the_fault_plan_passes_its_checks(tmp_path):
    follow(blocks("guides/running.md"), tmp_path)
    rounds = events(tmp_path / "outputs/quickstart/island-0", "round")
    assert [event["step"] for event in rounds] == [10, 20, 30, 40]
    assert '"kill"' in (tmp_path / "outputs/faults/chaos.jsonl").read_text()


def test_a_chat_run_is_exported_and_the_custom_model_is_valid(tmp_path, monkeypatch):
    follow(blocks("guides/models.md"), tmp_path)
    assert json.loads((tmp_path / "my-model/config.json").read_text())["model_type"] == "llama"

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "own.toml").write_text('[job]\nbase = "my_models:small"\n')
    assert validate.main(["own.toml"]) == 0


def test_eval_repeats_the_last_validation_of_the_run(tmp_path):
    # test_lm_eval.py runs the block of lm-evaluation-harness, which is an optional dependency.
    # test_milestone_command.py runs those that publish the milestones.
    page = [
        each
        for each in blocks("guides/evaluation.md")
        if "lm_eval" not in each[1] and "publish" not in each[1]
    ]
    transcript = follow(page, tmp_path)
    (result,) = (json.loads(line) for line in transcript.of("--json").splitlines() if line.startswith("{"))
    last = events(tmp_path / "outputs/quickstart/island-0", "validation")[-1]
    assert result["step"] == last["step"] == 20
    assert result["loss"] == pytest.approx(last["loss"], rel=1e-4)
