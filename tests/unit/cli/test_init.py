"""``torchtitan-diloco init`` and ``--version``."""

import errno
import pkgutil
import shlex
import tomllib
from pathlib import Path
from unittest import mock

import pytest

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config

REPO = Path(__file__).parents[3]
RECIPES = sorted((REPO / "train_configs").glob("*.toml"))


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.sample(10)
@pytest.mark.parametrize("recipe", RECIPES, ids=lambda path: path.stem)
def test_every_recipe_is_written_with_its_settings_and_a_local_command(recipe, capsys, monkeypatch):
    monkeypatch.setattr("torchtitan_diloco.workflows.init.has_torchft", lambda: True)
    assert dispatch(["init", recipe.stem]) == 0
    assert load_config(recipe.name).config == load_config(recipe).config
    assert recipe.name in shlex.split(capsys.readouterr().out.splitlines()[-1])
    assert "train_configs" not in Path(recipe.name).read_text()


def test_the_packaged_recipes_are_links_that_cannot_go_stale():
    packaged = sorted((REPO / "torchtitan_diloco/assets/configs").iterdir())
    assert [path.resolve() for path in packaged] == [path.resolve() for path in RECIPES]


def test_the_printed_command_quotes_the_output_file(capsys):
    assert dispatch(["init", "--output", "my run.toml"]) == 0
    command = shlex.split(capsys.readouterr().out.splitlines()[-1])
    assert command[:3] == ["torchtitan-diloco", "run", "my run.toml"]
    assert Path("my run.toml").is_file()


def test_list_describes_every_recipe_and_writes_nothing(tmp_path, capsys):
    assert dispatch(["init", "--list"]) == 0
    listed = dict(line.split(maxsplit=1) for line in capsys.readouterr().out.splitlines())
    assert listed == {path.stem: load_config(path).config.job.description for path in RECIPES}
    assert next(iter(listed)) == "quickstart"
    assert not list(tmp_path.iterdir())


def test_an_existing_file_is_kept(capsys):
    Path("quickstart.toml").write_text("edited")
    assert dispatch(["init"]) == 2
    assert "quickstart.toml already exists" in capsys.readouterr().err
    assert Path("quickstart.toml").read_text() == "edited"


@pytest.mark.parametrize(
    "arguments, message",
    [
        (["llama"], 'unknown recipe "llama"; choose one of'),
        (["--output", "missing/run.toml"], "cannot write missing/run.toml"),
        (["--output", "two\nlines.toml"], "unprintable character"),
        (["quickstart", "--list"], "--list writes no file"),
    ],
)
def test_bad_arguments_exit_2_and_write_nothing(arguments, message, tmp_path, capsys):
    assert dispatch(["init", *arguments]) == 2
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_a_full_disk_leaves_no_partial_file(tmp_path, capsys):
    with mock.patch.object(Path, "write_text", side_effect=OSError(errno.ENOSPC, "No space left")):
        assert dispatch(["init"]) == 2
    assert "No space left" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_version_matches_the_package_metadata(capsys):
    source = tomllib.loads((REPO / "pyproject.toml").read_text())["tool"]["setuptools"]["dynamic"]["version"]
    version = pkgutil.resolve_name(source["attr"])
    assert dispatch(["--version"]) == 0
    assert capsys.readouterr().out == f"torchtitan-diloco {version}\n"
