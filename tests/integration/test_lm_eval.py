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
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer

PROMPT = "And the king had 7 sons in the"


@pytest.mark.skipif(not find_spec("lm_eval"), reason='needs pip install ".[eval]"')
@pytest.mark.timeout(600)
def test_an_export_answers_a_local_task_and_ends_its_text(tmp_path: Path, monkeypatch) -> None:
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
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    offline = os.environ | {"HF_HOME": str(tmp_path / "cache"), "HF_HUB_OFFLINE": "1"}
    subprocess.run(["bash", "-ec", commands], cwd=tmp_path, env=offline, check=True)

    (samples,) = (tmp_path / "scores").rglob("samples_verses_*.jsonl")
    sample, model = (
        json.loads(samples.read_text()),
        AutoModelForCausalLM.from_pretrained(tmp_path / "my-model"),
    )
    assert sample["acc"] == 1
    trained = CorpusTokenizer(resolve("bundled:bpe2048"))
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
