"""Every reader of TOML uses ``tomli``, which accepts more than the ``tomllib`` of some Pythons."""

import re
from pathlib import Path

import torchtitan_diloco
from torchtitan_diloco.api.repeats import edits_of
from torchtitan_diloco.slurm.queued_scripts import changes, joins_same_run

FILE = '''model = {{ name = "llama3",
  n_layers = 1, }}
lighthouse.address = "http://127.0.0.1:29510"
training.tokens = "{tokens}"'''
"""An inline table over several lines needs TOML 1.1."""


def test_no_module_imports_a_second_parser():
    files = Path(torchtitan_diloco.__file__).parent.rglob("*.py")
    second = re.compile(r"^\s*(import|from) (tomllib|tomlkit|toml)\b", re.MULTILINE)
    assert [file for file in files if second.search(file.read_text())] == []


def test_submit_sees_an_edit_in_a_file_with_a_table_over_several_lines():
    old, new = (f"cat >\"$config\" <<'END'\n{FILE.format(tokens=tokens)}\nEND\n" for tokens in ("1M", "2M"))
    assert changes(old, new) == ["training.tokens"]
    assert joins_same_run(old, new)


def test_init_sees_an_edit_in_such_a_file(tmp_path):
    (tmp_path / "run.toml").write_text(FILE.format(tokens="2M"))
    assert edits_of(tmp_path / "run.toml", FILE.format(tokens="1M")) == ["training.tokens"]
