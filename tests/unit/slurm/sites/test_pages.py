"""The site pages match the profiles, and their examples work."""

import re
from pathlib import Path

import pytest

from torchtitan_diloco.slurm.sites.pages import FOLDER, pages
from torchtitan_diloco.slurm.sites.profiles import load_site

DOCS = FOLDER.parent


@pytest.fixture(autouse=True)
def nobodys_own_profiles(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


def test_there_is_a_page_of_each_site_as_its_profile_is_now() -> None:
    """If not: python -m torchtitan_diloco.slurm.sites.pages."""
    assert {path.name: path.read_text(encoding="utf-8") for path in FOLDER.iterdir()} == pages()


def test_profiles_in_the_docs_can_be_loaded(tmp_path: Path) -> None:
    blocks = re.findall(
        r"^```toml\n# (sites/\w+\.toml)\n(.*?)^```$", (DOCS / "guides/slurm.md").read_text(), re.M | re.S
    )
    (tmp_path / "sites").mkdir()
    for file, text in blocks:
        (tmp_path / file).write_text(text)
        site = load_site(Path(file).stem, tmp_path / "run.toml").site
        assert site.gpus_per_node == 4
    assert len(blocks) == 2


def test_links_between_pages_lead_somewhere() -> None:
    for page in [DOCS.parent / "README.md", *DOCS.rglob("*.md")]:
        for link in re.findall(r"\]\((?!https?://)([^)#]+)(?:#[^)]*)?\)", page.read_text(encoding="utf-8")):
            assert (page.parent / link).exists(), f"{page}: {link}"
