"""The recipes, the selftest's file and the tutorial's files follow the project's own advice."""

import re
from pathlib import Path

import pytest

from tests.helpers.doc_pages import blocks
from torchtitan_diloco import assets
from torchtitan_diloco.cli import init, validate
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.plan import shares

FILES = {
    **init.recipes(),
    "selftest": (Path(assets.__file__).parent / "selftest.toml").read_text(),
    **{
        Path(text.split()[1]).stem: text
        for language, text in blocks("guides/tutorial.md")
        if language == "toml"
    },
}
USER_SUPPLIED = re.compile(
    r'folder "(assets/hf/|\S*data/)\S+" does not exist|/math does not exist|is a placeholder'
)
"""The tokenizer, the corpus and the hub's host of the large recipes."""
LONG_INTERVALS = ("llama3_8b", "14b_three_islands")
"""The released recipes whose interval gets a note. docs/reference/running.md gives the reason."""
BUNDLED_TOKENS = 1_000_000
"""A lower bound of the bundled text's length, which `validate` knows once a run has prepared it."""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def written(name):
        Path(f"{name}.toml").write_text(FILES[name])
        return load_config(f"{name}.toml").with_model()

    return written


@pytest.mark.sample(6)
@pytest.mark.parametrize("name", FILES)
def test_validate_has_no_warning_or_note(name, load, monkeypatch):
    if "bundled:kjv" in FILES[name]:
        monkeypatch.setattr(shares, "training_tokens", lambda sequences, config: BUNDLED_TOKENS)
    run = load(name)
    lines = [str(line) for line in validate.remarks(run, findings.check(run))]
    remarks = [line for line in lines if line.startswith(("warning:", "note:"))]
    keys = [line.split()[1] for line in remarks if not USER_SUPPLIED.search(line)]
    assert keys == ["semi_sync.sync_every"] * (name in LONG_INTERVALS)


@pytest.mark.parametrize("name", FILES)
def test_the_steps_of_an_overlap_are_kept_unless_the_file_reproduces_a_paper(name, load):
    sync = load(name).config.semi_sync
    assert not sync.overlap or sync.keeps_overlap or "reproduces the paper" in FILES[name]


@pytest.mark.parametrize("name", ["laptop_decoupled", "our-run"])
def test_the_small_decoupled_runs_have_the_method_of_the_14b_recipe(name, load):
    small, large = load(name).config, load("14b_decoupled").config
    # This limit counts rounds, so it depends on how long a round takes.
    small.semi_sync.decoupled.max_staleness = large.semi_sync.decoupled.max_staleness
    for key in ("method", "codec", "outer", "merge", "decoupled"):
        assert getattr(small.semi_sync, key) == getattr(large.semi_sync, key)
    assert (small.data.assignment, small.transport.kind) == (large.data.assignment, large.transport.kind)
