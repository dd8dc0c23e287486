"""The quality benchmark compares only runs that have trained the same model on equal tokens."""

import json
import sys
from pathlib import Path

import pytest

from benchmarks import gpu_quality


def options_of(monkeypatch, words):
    monkeypatch.setattr(sys, "argv", ["gpu_quality", *words.split(), "--results=results.jsonl"])
    return gpu_quality.parse_options()


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_every_arm_has_the_whole_batch(monkeypatch):
    options = options_of(monkeypatch, "train parallel:1 2:1 4-torchft:1 --batch=8")
    files = [gpu_quality.run_file(run, options) for run in options.runs]
    batches = [
        file["training"]["local_batch_size"] * file["semi_sync"].get("num_islands", 1) for file in files
    ]
    assert batches == [8, 8, 8]


@pytest.mark.parametrize(
    "words, message",
    [
        ("train 3:1 --batch=4", "3 islands cannot share --batch 4"),
        ("train 2", "is not like 2:1"),
        ("train data-parallel:1", "the arms are parallel"),
        ("train 2-streming:1", "N-streaming"),
        ("", "has no runs"),
    ],
)
def test_bad_input_is_refused(monkeypatch, capsys, words, message):
    with pytest.raises(SystemExit) as raised:
        options_of(monkeypatch, words)
    assert raised.value.code == 2 and message in capsys.readouterr().err


def test_a_file_holds_the_runs_of_one_size(monkeypatch, capsys):
    size = gpu_quality.size_of(options_of(monkeypatch, "train parallel:1 --steps=40"))
    Path("results.jsonl").write_text(json.dumps({"size": size}))
    assert options_of(monkeypatch, "train 2:1 --steps=40").runs
    with pytest.raises(SystemExit):
        options_of(monkeypatch, "train 2:1")
    assert "has runs with --steps=40" in capsys.readouterr().err
