"""A run that began with a released recipe resumes with today's, and `api.init` accepts the files that it wrote."""

import zipfile
from pathlib import Path
from typing import Any

import pytest

from tests.unit.compat.interface import RELEASED, RELEASES
from torchtitan_diloco import api
from torchtitan_diloco.cli import init
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.islands import island_configs
from torchtitan_diloco.config.schema.fields import items
from torchtitan_diloco.config.validation import consistency
from torchtitan_diloco.outer.amendments import differences
from torchtitan_diloco.starting import length

WITH_API = RELEASES[5:]
FROZEN = RELEASES[6:]
"""Four recipes still changed from 0.6.0 to 0.7.0."""


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def unpack(release: str) -> list[Path]:
    """Unpack the files that a release's `api.init` wrote, and return those of its recipes."""
    with zipfile.ZipFile(RELEASED / release / "starting.zip") as archive:
        archive.extractall()
    recipes = sorted(Path("recipes").iterdir())
    assert len(recipes) >= 20
    return recipes


def compared(file: Path) -> dict[str, Any]:
    """Return what each island's job compares with its run, and the settings that choose its folder and its corpora."""
    found = {}
    for own in island_configs(load_config(file).config):
        settings = consistency.agreement(own) | consistency.inner_settings(own)
        if own.semi_sync.traits.per_step:
            settings |= consistency.lockstep_agreement(own)
        settings |= {key: value for key, value in items(own) if key.startswith(("data.", "training.dataset"))}
        settings["folder"] = island_folder(own) / own.checkpoint.folder
        found |= {f"island {own.island.id}: {key}": value for key, value in settings.items()}
    return found


@pytest.fixture
def tokenizers_by_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tokenizers of the cluster recipes are downloads."""
    monkeypatch.setattr(consistency, "run_tokenizer_digest", lambda config: config.model.hf_assets_path)


@pytest.mark.usefixtures("tokenizers_by_path")
@pytest.mark.parametrize("release", FROZEN)
def test_no_recipe_changes_in_what_a_resume_compares(release: str) -> None:
    """For other settings, add a recipe under a new name."""
    changed = {
        file.stem: differences(compared(file), compared(init.RECIPES / file.name), ())
        for file in unpack(release)
    }
    assert {name: keys for name, keys in changed.items() if keys} == {}


@pytest.mark.usefixtures("tokenizers_by_path")
def test_the_comparison_finds_a_change_of_0_7() -> None:
    unpack(WITH_API[0])
    name = "14b_decoupled.toml"
    found = differences(compared(Path("recipes", name)), compared(init.RECIPES / name), ())
    assert "island 0: semi_sync.decoupled.max_staleness" in found


@pytest.mark.parametrize("release", WITH_API)
def test_init_keeps_the_files_that_a_release_wrote(release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: dict[Path, dict[str, Any]] = {file: {"recipe": file.stem} for file in unpack(release)}
    calls[Path("notes.toml")] = {"text": "notes.txt"}
    # Let this release choose another length, and train another tokenizer.
    monkeypatch.setattr(length, "fit_length", lambda *_, **__: None)
    Path("notes.txt").write_text(Path("notes.txt").read_text().replace("square", "power"))
    before = {file: file.read_bytes() for file in Path().rglob("*") if file.is_file()}
    for file, arguments in calls.items():
        assert api.init(file, **arguments) == file
    assert {file: file.read_bytes() for file in Path().rglob("*") if file.is_file()} == before
