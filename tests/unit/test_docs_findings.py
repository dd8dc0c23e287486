"""Every complete run file in the manual follows our advice, and passes `validate` apart from the user's files and hosts."""

import re
import textwrap
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from tests.helpers.readme_run import MODULE
from tests.helpers.team_project import PROJECT
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.workflows.check import findings

REPO = Path(__file__).parents[2]
BLOCK = re.compile(r"^ *```toml[^\n]*\n(.*?)^ *```$|<<'?(\w+)'?\n(\[.*?)^\2$", re.MULTILINE | re.DOTALL)
"""A fenced block, or a here-document that begins with a table."""
WITHOUT_USER_FILES = replace(
    findings.VALIDATE, skips=(findings.island_files, findings.hub_files, findings.placeholders)
)


def is_complete(text):
    """A complete file chooses a model, and has a file name or says how to train. Other blocks are excerpts."""
    document = tomllib.loads(text)
    model = document.get("model", {})
    has_model = model.keys() & {"name", "flavor", "hf_assets_path"} or "base" in document.get("job", {})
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
    assert "README.md-1" in FILES


EXAMPLES = {str(file.relative_to(REPO)): file.read_text() for file in sorted(REPO.glob("examples/**/*.toml"))}


@pytest.mark.parametrize("name", FILES | EXAMPLES)
def test_a_complete_file_syncs_often(name):
    document = tomllib.loads((FILES | EXAMPLES)[name])
    sync_every = document.get("semi_sync", {}).get("sync_every", SemiSyncConfig().sync_every)
    assert sync_every <= 20  # docs/guides/methods.md#settings-to-start-with


def test_only_the_upgrade_guide_and_the_keys_reference_mention_editions():
    pages = [REPO / "README.md", *REPO.glob("docs/**/*.md"), *REPO.glob("benchmarks/**/*.md")]
    texts = {str(page.relative_to(REPO)): page.read_text() for page in pages} | EXAMPLES
    mentions = {name for name, text in texts.items() if "edition" in text.lower()}
    assert mentions == {"docs/guides/upgrading.md", "docs/reference/config.md"}


@pytest.mark.parametrize("name", FILES)
def test_a_complete_file_has_no_warning(name, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(PROJECT)
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(FILES[name])
    base = {}
    if name.startswith("README"):  # with_diloco adds the function to that file
        Path("readme_configs.py").write_text(MODULE)
        monkeypatch.syspath_prepend(tmp_path)
        base = {"job.base": "readme_configs:my_model"}
    found = findings.check(load_config("run.toml", base).with_model(), WITHOUT_USER_FILES)
    assert [each.line for each in found if each.severity != "note"] == []
