"""Two unequal islands train an architecture of transformers, stop and resume, and transformers loads their export."""

import signal
from pathlib import Path

import pytest

from harness.real_run import local_run
from tests.helpers import hf_models
from torchtitan_diloco import cli
from torchtitan_diloco.util.versions import TITAN_04

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.skipif(TITAN_04, reason="TorchTitan 0.4 is refused"),
]

ISLANDS = """
semi_sync = {sync_every = 4, fragments = 2, found = "wait_all"}
[[islands]]
id = 0
ranks = 2
[[islands]]
id = 1
ranks = 1
"""
GLOO = ("--semi_sync.method=diloco", "--training.steps=32")
HUB = ("--semi_sync.method=decoupled", "--transport.kind=hub", "--semi_sync.overlap=1", "--training.steps=32")
BUDGET = ("--training.tokens=9000",)
SCRATCH = ("--checkpoint.initial_load_path=none", "--checkpoint.initial_load_in_hf=false")


@pytest.mark.parametrize(
    "family, flags",
    [
        ("gemma3_text", (*GLOO, *SCRATCH)),
        ("olmo2", (*HUB, *SCRATCH)),
        ("mistral", (*GLOO, *BUDGET)),
        ("qwen2", (*HUB, *BUDGET)),
        ("smollm3", GLOO),
        ("apertus", (*GLOO, *SCRATCH)),  # has buffers, and parameters of one element, which two ranks share
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_two_islands_train_stop_resume_and_export(family, flags, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    hf_models.write_run(family, ISLANDS)
    with local_run(tmp_path, Path("run.toml"), *flags, "--debug.pace_step_seconds=0.5", name="run") as run:
        run.until_step(6, within_s=400)
        run.signal(signal.SIGINT)
        run.end()
    assert [run.state(island)["state"] for island in (0, 1)] == ["resume", "resume"], run.output + run.errors
    stopped = run.step(0)
    with local_run(tmp_path, Path("run.toml"), *flags, "--debug.pace_step_seconds=0.1", name="run") as run:
        assert run.end(400) == 0, run.output + run.errors
    assert min(event["step"] for event in run.incarnations(0)[-1] if event["event"] == "inner") > stopped
    assert all(any(1 in event["participants"] for event in run.events(island, "round")) for island in (0, 1))
    assert cli.dispatch(["export", str(run.path), "-o", "export", "--island=0"]) == 0
    validations = run.events(0, "validation")
    assert validations[-1]["loss"] < validations[0]["loss"] - 0.5
    assert hf_models.held_out_loss("export") == pytest.approx(validations[-1]["loss"], abs=1e-5)
