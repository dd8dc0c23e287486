"""Settings and commands of the runs on an accelerator."""

import json
import os
import subprocess
import sys

from torchtitan_diloco.workflows.run.selftest.trial import Trial

MUON = {"optimizer.name": "Muon", "optimizer.lr": 0.01}
EXPERTS = {
    "job.base": "tests.helpers.small_experts:config",
    "model.name": "qwen3",
    "model.flavor": "debugmodel_moe",
    "training.disable_cuda_graphs": True,  # the base enables them
    **{f"model.{key}": 0 for key in ("n_layers", "dim", "n_heads", "n_kv_heads", "ffn_dim")},
}


def command(trial: Trial, name: str, *options: str) -> str:
    words = [sys.executable, "-m", "torchtitan_diloco", name, trial.name, *options]
    return subprocess.check_output(words, cwd=trial.workspace, env=os.environ | trial.environment, text=True)


def saved_loss(trial: Trial, step: int) -> float:
    return json.loads(command(trial, "eval", "--json", f"--step={step}"))["loss"]
