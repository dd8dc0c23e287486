"""A run that began with a released recipe resumes with today's, and `api.init` accepts the files that it wrote."""

import tomllib
import zipfile
from pathlib import Path
from typing import Any

import pytest

from tests.unit.compat.interface import RELEASED, RELEASES
from torchtitan_diloco import api
from torchtitan_diloco.cli import init
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.fields import as_data, items
from torchtitan_diloco.config.validation import consistency
from torchtitan_diloco.outer.history.amendments import differences
from torchtitan_diloco.store.migrations.settings import defaults_of
from torchtitan_diloco.workflows.init import text

WITH_API = RELEASES[5:]
FROZEN = RELEASES[6:]
"""Four recipes still changed from 0.6.0 to 0.7.0."""
STAGED = ("14b_decoupled", "14b_three_islands")
"""These have three sources and stages since 1.0. Their jobs read the copies that `hub init` has made for the sites."""
OF_THE_MIXTURE = ("data.sources", "data.temperature", "data.max_epochs", "stages")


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


def compared(file: Path, defaults: RunDefaults | None = None) -> dict[str, Any]:
    """Return what each island's job compares with its run, and the settings that choose its folder and its corpora."""
    found = {}
    for own in island_configs(load_config(file, defaults=defaults).config):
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


def begun_with(file: Path) -> RunDefaults:
    """Return the defaults of a run that its release has begun from this file."""
    edition = tomllib.loads(file.read_text()).get("job", {}).get("edition", 1)
    config = load_config(file, {"job.edition": edition}).config
    recorded = {
        name: as_data(getattr(config, name)) for name in ("job", "model", "training", "data", "semi_sync")
    }
    return RunDefaults(defaults_of(recorded, {}), DefaultsSource.RUN)


def changes(file: Path, *, has_begun: bool) -> list[str]:
    """List the keys in which today's recipe differs from a release's ``file``."""
    defaults = begun_with(file)
    now = compared(init.RECIPES / file.name, defaults if has_begun else None)
    changed = differences(compared(file, defaults), now, ())
    if file.stem in STAGED:
        changed = [key for key in changed if not key.partition(": ")[2].startswith(OF_THE_MIXTURE)]
    if not has_begun:  # this key changes the order of a mixture's samples, and no paper's method
        changed = [key for key in changed if not key.endswith("data.mixing")]
    # The recipes' texts are not code, so the default of format does not affect them.
    return [key for key in changed if not key.endswith((".bos", ".format"))]


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.usefixtures("tokenizers_by_path")
@pytest.mark.parametrize("release", FROZEN)
def test_a_begun_run_resumes_with_todays_recipe(release: str) -> None:
    changed = {file.stem: changes(file, has_begun=True) for file in unpack(release)}
    assert {name: keys for name, keys in changed.items() if keys} == {}


@pytest.mark.ci
@pytest.mark.usefixtures("tokenizers_by_path")
def test_a_new_run_of_a_papers_recipe_has_the_same_settings_as_in_0_9() -> None:
    changed = [file.stem for file in unpack("b2b770fb") if changes(file, has_begun=False)]
    assert changed == ["chat", "quickstart"]  # these use the defaults


@pytest.mark.usefixtures("tokenizers_by_path")
def test_the_comparison_finds_a_change_of_0_7() -> None:
    unpack(WITH_API[0])
    found = changes(Path("recipes/14b_decoupled.toml"), has_begun=False)
    assert "island 0: semi_sync.decoupled.max_staleness" in found


@pytest.mark.parametrize("release", WITH_API)
def test_init_keeps_the_files_that_a_release_wrote(release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: dict[Path, dict[str, Any]] = {file: {"recipe": file.stem} for file in unpack(release)}
    calls[Path("notes.toml")] = {"text": "notes.txt"}
    # Let this release choose another length, and train another tokenizer.
    monkeypatch.setattr(text, "fit_length", lambda *_, **__: None)
    Path("notes.txt").write_text(Path("notes.txt").read_text().replace("square", "power"))
    before = {file: file.read_bytes() for file in Path().rglob("*") if file.is_file()}
    for file, arguments in calls.items():
        assert api.init(file, **arguments) == file
    assert {file: file.read_bytes() for file in Path().rglob("*") if file.is_file()} == before
