"""A published model warm-starts, trains on two islands, and exports with the same loss as in transformers."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness.events import events
from tests.helpers import chats, round_trip

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DOWNLOAD = f"""
from huggingface_hub import snapshot_download
print(snapshot_download({MODEL!r}, allow_patterns=["config.json", "tokenizer*.json", "model.safetensors"]))
"""


@pytest.fixture
def model() -> Path:
    """Download in a subprocess, so that the other tests stay offline."""
    online = os.environ | {"HF_HUB_OFFLINE": "0"}
    try:
        done = subprocess.run(
            [sys.executable, "-c", DOWNLOAD], env=online, capture_output=True, text=True, timeout=180
        )
    except subprocess.TimeoutExpired:
        pytest.skip(f"{MODEL} cannot be downloaded within 180 s")
    if done.returncode:
        pytest.skip(f"{MODEL} cannot be downloaded: {done.stderr.strip()[-300:]}")
    return Path(done.stdout.strip())


@pytest.mark.timeout(1200)
def test_round_trip(tmp_path: Path, model: Path) -> None:
    file = round_trip.write_config(tmp_path, model, islands=2)
    subprocess.run([sys.executable, "-m", "torchtitan_diloco", "run", str(file)], check=True)
    assert [event["participants"] for event in events(tmp_path / "run/island-0", "round")] == [[0, 1]] * 2
    round_trip.check_losses(file, model)
    shutil.rmtree(tmp_path)  # several GB


def test_conversations_are_encoded_as_in_transformers(tmp_path: Path, model: Path) -> None:
    """The published template has no generation tags, so transformers gets the mask from a copy with tags."""
    folder = shutil.copytree(model, tmp_path / "tokenizer", ignore=shutil.ignore_patterns("*.safetensors"))
    published = json.loads((folder / "tokenizer_config.json").read_text())["chat_template"]
    turn = "message['content'] + '<|im_end|>'"
    split = f"'' }}}}{{% if message.role == 'assistant' %}}«{{{{ {turn} }}}}»{{% else %}}{{{{ {turn} }}}}{{% endif %}}{{{{ ''"
    template = published.replace(turn, split)
    ours = chats.as_trained(folder, chats.write_chats(tmp_path / "a.jsonl"))
    chats.check_export_loss(tmp_path, folder, template, 49152)
    assert ours == chats.in_transformers(tmp_path / "hf", template)
    # The class that the folder names, GPT2Tokenizer, lacks the rule of tokenizer.json for spaces before a digit.
    plain = [i for i, messages in enumerate(chats.CONVERSATIONS) if "  12" not in str(messages)]
    theirs = chats.in_transformers(folder, template)
    assert [ours[i] for i in plain] == [theirs[i] for i in plain]
