"""The guard on a published model that continues to train on real text."""

import subprocess
import sys
from pathlib import Path

import pytest

from harness.events import events
from tests.helpers import event_schema
from tests.integration import test_smollm2
from tests.integration.test_smollm2 import model  # noqa: F401 - a fixture

TOML = """
job = {{dump_folder = "{folder}", name = "run"}}
model = {{hf_config = "{model}", hf_assets_path = "{model}"}}
checkpoint = {{enable = true, load_only = true, initial_load_path = "{model}", initial_load_in_hf = true}}
training = {{local_batch_size = 1, seq_len = 64, steps = {steps}, mixed_precision_param = "float32"}}
optimizer.lr = {lr}
lr_scheduler = {{warmup_steps = 1, min_lr_factor = 1.0}}
activation_checkpoint.mode = "none"
metrics.log_freq = 1
debug.seed = 0
data = {{shards = 2, sources = [{{path = "{folder}/corpus", prepare_from = "bundled:kjv"}}]}}
[semi_sync]
method = "diloco"
num_islands = 1
sync_every = 4
outer = {{lr = 0.8, momentum = 0.3}}
"""


@pytest.fixture(autouse=True)
def base_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(test_smollm2, "DOWNLOAD", test_smollm2.DOWNLOAD.replace("-Instruct", ""))


def train(folder: Path, model: Path, lr: float, steps: int) -> list[dict]:  # noqa: F811
    file = folder / "config.toml"
    file.write_text(TOML.format(folder=folder, model=model, lr=lr, steps=steps))
    subprocess.run([sys.executable, "-m", "torchtitan_diloco", "run", str(file)], check=False)
    trace = events(folder / "run/island-0")
    assert trace[-1]["event"] == "end" and event_schema.problems(of(trace, "comparison")) == []
    print(*of(trace, "comparison"), [round(event["loss"], 2) for event in of(trace, "inner")], sep="\n")
    return trace


def of(trace: list[dict], kind: str) -> list[dict]:
    return [event for event in trace if event["event"] == kind]


@pytest.mark.timeout(1200)
def test_a_sound_rate_is_merged_without_a_wait(tmp_path: Path, model: Path) -> None:  # noqa: F811
    trace = train(tmp_path, model, lr=5e-5, steps=12)
    assert {event["state"] for event in of(trace, "comparison")} <= {"healthy"}
    assert of(trace, "outlier") == [] and of(trace, "account")[-1]["counts"]["merged"] == 12 * 64


@pytest.mark.timeout(1200)
def test_nothing_of_a_ruinous_rate_is_merged(tmp_path: Path, model: Path) -> None:  # noqa: F811
    trace = train(tmp_path, model, lr=5e-3, steps=7)
    assert [event["state"] for event in of(trace, "comparison")][:2] == ["waiting", "rejected"]
    assert of(trace, "outlier")[0]["rejected"] and of(trace, "account")[-1]["counts"]["merged"] == 0
