"""A site with a run's file, and a stand-in for the Hugging Face Hub."""

import json
import re
from pathlib import Path

import pytest

from tests.helpers.hugging_face import serving
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.data import hugging_face


class Site:
    """Runs commands in the working directory."""

    def __init__(self, capsys):
        self._capsys = capsys

    def write(self, prepare_from, *, path="data/web", more="", **keys):
        """Write a file with one source. A ``share`` divides it."""
        table = {"path": path, "prepare_from": prepare_from, **keys}
        source = ", ".join(f"{key} = {json.dumps(value)}" for key, value in table.items())
        lines = ['model.name = "llama3"', "training.seq_len = 16", f"data.sources = [{{ {source} }}]", more]
        Path("run.toml").write_text("\n".join(lines))

    def command(self, line, code=0):
        result = dispatch(line.split())
        printed = "".join(self._capsys.readouterr())
        assert result == code, printed
        return printed

    def code(self, line):
        result = dispatch(line.split())
        self._capsys.readouterr()
        return result

    def prepare(self, code=0):
        return self.command("data prepare run.toml --jobs 1", code)

    def digest(self):
        return re.search(r"is ready; digest (\w+)", self.prepare())[1]

    @property
    def config(self):
        return for_island(load_config("run.toml").config, 0)


@pytest.fixture
def site(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    return Site(capsys)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.setattr(hugging_face, "PAUSES_S", (0, 0, 0))
    with serving(tmp_path / "hugging-face", monkeypatch) as server:
        yield server
