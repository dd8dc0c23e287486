"""The documented lm-evaluation-harness commands score a text as it was encoded in training."""

import json
import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from harness.real_run import REPO
from tests.helpers import held_out_run, tiny
from tests.helpers.doc_pages import blocks
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer

PROMPT = "And the king had 7 sons in the"

pytestmark = [
    pytest.mark.skipif(not find_spec("lm_eval"), reason='needs pip install ".[eval]"'),
    pytest.mark.timeout(900),
]


def long_runs_block(part: str) -> str:
    (block,) = (text for _, text in blocks("guides/long-runs.md") if part in text)
    return block


def run_offline(commands: str, folder: Path) -> None:
    """Write the guide's task, and run the commands."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    offline = os.environ | {"PATH": path, "HF_HOME": str(folder / "cache"), "HF_HUB_OFFLINE": "1"}
    subprocess.run(
        ["bash", "-ec", long_runs_block("mkdir tasks") + commands], cwd=folder, env=offline, check=True
    )


@pytest.mark.parametrize("transport", ["hub", "gloo"])
def test_the_scores_of_each_milestone_reach_the_status(tmp_path: Path, transport: str) -> None:
    settings = re.sub(r"(?m)^milestones = .*\n", "", long_runs_block("# long.toml"))
    (tmp_path / "long.toml").write_text(settings + long_runs_block('"lm_eval"'))
    run_offline(
        f"torchtitan-diloco run long.toml --training.steps 80 --transport.kind {transport} "
        "--metrics.enable_tensorboard true\n"
        "torchtitan-diloco status outputs/long --check --json > status.json",
        tmp_path,
    )
    status = json.loads((tmp_path / "status.json").read_text())
    first, last = status["scores"]
    assert (first["step"], last["step"]) == (40, 80)
    assert first["tokens"] < last["tokens"] == status["tokens_merged"]
    assert last["scores"] in ({"verses/acc": 0.0}, {"verses/acc": 1.0})
    assert len(list(tmp_path.glob("outputs/long/*/tb/scores/events.*"))) == 1


def test_an_export_answers_a_local_task_and_ends_its_text(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    (tmp_path / "outputs").mkdir()
    run = held_out_run.write_run(tmp_path / "outputs/quickstart")
    with tiny.single_rank():
        held_out_run.train(
            run=str(run),
            overrides=["--training.steps=60", "--checkpoint.interval=60", "--validation.freq=60"],
        )
    page = (REPO / "docs/guides/evaluation.md").read_text()
    (commands,) = re.findall(r"## Downstream benchmarks.*?```bash\n(.*?)```", page, re.DOTALL)
    run_offline(commands, tmp_path)

    (samples,) = (tmp_path / "scores").rglob("samples_verses_*.jsonl")
    sample, model = (
        json.loads(samples.read_text()),
        AutoModelForCausalLM.from_pretrained(tmp_path / "my-model"),
    )
    assert sample["acc"] == 1
    trained = CorpusTokenizer(
        resolve("bundled:bpe2048"), omits_bos=True
    )  # as a corpus is prepared by default
    prompt, *texts = (
        ids[:-1].tolist() for ids in trained.encode([PROMPT, f"{PROMPT} sea", f"{PROMPT} land"])
    )
    for ids, (score, _) in zip(texts, sample["filtered_resps"], strict=True):
        scores = model(torch.tensor([ids])).logits[0].log_softmax(-1)
        expected = sum(scores[i - 1, ids[i]].item() for i in range(len(prompt), len(ids)))
        assert float(score) == pytest.approx(expected, abs=1e-4)

    inputs = AutoTokenizer.from_pretrained(tmp_path / "my-model")(PROMPT, return_tensors="pt")
    assert (
        model.generate(**inputs, max_new_tokens=20)[0].tolist()
        == trained.encode([f"{PROMPT} land."])[0].tolist()
    )
