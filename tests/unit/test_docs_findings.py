"""Every complete run file in the manual passes `validate` without a warning, apart from the user's files and hosts."""

import re
import textwrap
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from torchtitan_diloco import findings
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.findings import checks

REPO = Path(__file__).parents[2]
BLOCK = re.compile(r"^ *```toml[^\n]*\n(.*?)^ *```$|<<'?(\w+)'?\n(\[.*?)^\2$", re.MULTILINE | re.DOTALL)
"""A fenced block, or a here-document that begins with a table."""
WITHOUT_USER_FILES = replace(
    findings.VALIDATE, skips=(checks.island_files, checks.hub_files, checks.placeholders)
)


def is_complete(text):
    """A complete file chooses a model, and has a file name or says how to train. Other blocks are excerpts."""
    document = tomllib.loads(text)
    has_model = document.get("model", {}).keys() & {"name", "flavor"} or "base" in document.get("job", {})
    return has_model and (
        re.match(r"# \S+\.toml", text) or document.keys() & {"training", "semi_sync", "transport"}
    )


FILES = {
    f"{page.relative_to(REPO)}-{number}": text
    for page in [REPO / "README.md", *sorted(REPO.glob("docs/**/*.md"))]
    for number, match in enumerate(BLOCK.finditer(page.read_text()), 1)
    if is_complete(text := textwrap.dedent(match[1] or match[3]))
}


def test_the_manual_has_complete_files():
    assert len(FILES) >= 3


@pytest.mark.parametrize("name", FILES)
def test_a_complete_file_has_no_warning(name, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(REPO / "examples/team_project")
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(FILES[name])
    found = findings.check(load_config("run.toml").with_model(), WITHOUT_USER_FILES)
    assert [each.line for each in found if each.severity != "note"] == []
