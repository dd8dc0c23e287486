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


@pytest.mark.parametrize("recipe", RECIPES, ids=lambda path: path.stem)
def test_every_recipe_is_written_with_its_settings_and_a_local_command(recipe, capsys):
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


@pytest.mark.parametrize("recipe", ["quickstart", "streaming"])
@pytest.mark.parametrize("name", ["notes.txt", '"$HOME" \\1 [é] #.txt', "the bundled text"])
def test_text_replaces_the_source_and_nothing_else(recipe, name):
    Path(name).write_text("Some words.\n" * 30_000)
    assert dispatch(["init", recipe, "--text", name]) == 0
    expected = load_config(REPO / "train_configs" / f"{recipe}.toml").config
    expected.data.sources[0].path = f"outputs/data/{recipe}-bpe2048-128"
    expected.data.sources[0].prepare_from = name
    assert load_config(f"{recipe}.toml").config == expected


@pytest.mark.parametrize(
    "arguments, message",
    [
        (["--text", "absent.txt"], "no file or folder absent.txt"),
        (["--text", "two\nlines"], "give the path"),
        (["--text", "rows.jsonl"], "body"),
        (["llama3_8b", "--text", "rows.jsonl"], "does not tokenize text"),
        (["--list", "--text", "rows.jsonl"], "writes no file"),
    ],
)
def test_unusable_text_is_refused_before_a_file_is_written(arguments, message, capsys):
    Path("rows.jsonl").write_text('{"body": "Some words."}\n')
    assert dispatch(["init", *arguments]) == 2
    assert message in capsys.readouterr().err
    assert not list(Path().glob("*.toml"))


@pytest.mark.parametrize(
    "recipe, lines, steps",
    [
        ("quickstart", 1500, 140),
        ("quickstart", 1, 20),
        ("decoupled", 1, 48),
        ("hsdp", 1, 20),
        ("laptop_decoupled", 1, 750),
    ],
)
def test_a_short_text_gets_fewer_steps_unless_the_recipe_has_a_token_budget(recipe, lines, steps):
    Path("texts").mkdir()
    for name in ("a.txt", "b.txt"):
        Path("texts", name).write_text("Some words.\n" * lines)
    assert dispatch(["init", recipe, "--text", "texts"]) == 0
    assert load_config(f"{recipe}.toml").config.training.steps == steps
