"""The data commands in a site's commands.txt follow the edits of the run's file."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.workflows.init.site_folder import COMMANDS, site_folder

FILE = """\
# At each site, in its folder:
# hf download owner/old --local-dir assets/old
# torchtitan-diloco data prepare --input 'my --seq-len text' --tokenizer assets/old --seq-len 64 --output "data/old"
# bash commands.txt
model = { name = "llama3", hf_assets_path = "assets/old" }
data.sources = [{ path = "data/old" }]
training.seq_len = 64
transport = { kind = "hub", urls = ["https://hub.test"] }
"""


def commands(folder: Path, **edits: str) -> tuple[str, dict[str, str]]:
    """Return commands.txt after replacing these values of the file, and the options that bash gives `data prepare`."""
    header, _, settings = FILE.partition("commands.txt")
    for old, new in edits.items():
        settings = settings.replace(old, new)
    (folder / "run.toml").write_text(f"{header}commands.txt{settings}")
    text = site_folder(load_config(folder / "run.toml"), 0, {}).files[COMMANDS]
    (options,) = re.findall("torchtitan-diloco data prepare (.*)", text)
    printed = subprocess.check_output(["bash", "-c", f"printf '%q ' {options}"], env={"SCRATCH": "/site"})
    words = shlex.split(printed.decode())
    return text, dict(zip(words[::2], words[1::2], strict=True))


def test_an_unedited_file_keeps_its_commands(tmp_path: Path) -> None:
    text, options = commands(tmp_path)
    assert list(options.values()) == ["my --seq-len text", "assets/old", "64", "data/old"]
    assert "#  hf download owner/old" in text and "has changed" not in text


def test_the_length_the_tokenizer_and_the_corpus_are_those_of_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SCRATCH", "/hub")
    text, options = commands(tmp_path, **{"64": "128", "assets/old": "it's new", "data/old": "$SCRATCH/a b"})
    assert list(options.values()) == ["my --seq-len text", "it's new", "128", "/site/a b"]
    assert "model.hf_assets_path has changed" in text
