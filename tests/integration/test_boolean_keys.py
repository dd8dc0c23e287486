"""Each boolean key, set to its other value, is refused by name or trains. If it changes nothing, the island says so."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from harness.events import events
from harness.ports import free_port
from tests.helpers.held_out_run import write_run
from tests.helpers.timeouts import HANG_S
from tests.helpers.tiny import rank_environment
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.validation.warnings import NEEDS
from torchtitan_diloco.util.versions import TITAN_03

BOOLEANS = [key for key, kind in keys().items() if kind.base == "bool"]
ONE_STEP = [
    "--training.steps=1",
    "--lr_scheduler.warmup_steps=0",
    "--transport.kind=memory",
    *(["--compile.backend=aot_eager"] if TITAN_03 else []),  # later versions have only Inductor
    "--job.save_config_file=settings.json",
]
COPIES_OF_THE_FILE = ("written", "recorded_settings", "agreement", "inner_settings")
"""Fields of the trainer's settings that change with a key even if nothing reads that key."""
NOT_FOR_THE_TRAINER = ("slurm.", "job.require_hf_export")
"""`validate` and `slurm submit` read these."""
IDLE = {key for need in NEEDS for key in need.keys}
"""The tiny run meets none of these keys' needs."""


def train(run: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    """Train in a new process, since some of the keys change the state of torch."""
    command = [sys.executable, "-m", "torchtitan_diloco.train", f"--job.config_file={run}/config.toml"]
    environment = os.environ | rank_environment(0, 1, free_port()) | {"WANDB_MODE": "offline"}
    return subprocess.run(
        [*command, *ONE_STEP, *flags],
        env=environment,
        cwd=run,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=HANG_S,
        check=False,
    )


def new_run(folder: Path) -> Path:
    return write_run(folder / "run", semi_sync='method = "diloco", sync_every = 1')


def trainer_settings(run: Path) -> dict[str, Any]:
    text = (run / "island-0/settings.json").read_text().replace(str(run), "RUN")
    settings = json.loads(re.sub(r" at 0x[0-9a-f]+", "", text))
    return {name: value for name, value in settings.items() if name not in COPIES_OF_THE_FILE}


@pytest.fixture(scope="module")
def unchanged(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    runs = [new_run(tmp_path_factory.mktemp("unchanged")) for _ in range(2)]
    for run in runs:
        result = train(run)
        assert result.returncode == 0, result.stdout
    assert trainer_settings(runs[0]) == trainer_settings(runs[1])  # or every key would seem to have an effect
    return trainer_settings(runs[0])


@pytest.mark.sample(4)
@pytest.mark.parametrize("key", BOOLEANS)
def test_the_other_value_trains_or_is_refused(key: str, unchanged: dict[str, Any], tmp_path: Path) -> None:
    run = new_run(tmp_path)
    value = not get(load_config(run / "config.toml", ONE_STEP).config, key)
    result = train(run, f"--{key}={str(value).lower()}")
    assert "Traceback" not in result.stdout, result.stdout
    lines = [line for line in result.stdout.splitlines() if key in line]
    if result.returncode:
        assert result.returncode == 2 and lines, result.stdout
        return
    assert [event["step"] for event in events(run / "island-0", "inner")] == [1]
    is_idle = key in IDLE or trainer_settings(run) == unchanged
    if is_idle and not key.startswith(NOT_FOR_THE_TRAINER):
        assert lines, f"{key} is ignored without a word"
