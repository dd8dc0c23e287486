"""Path settings expand ``~`` and variables as bash does, and never run commands."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.run import request_of
from torchtitan_diloco.config.load import ConfigError, Resolved, load_config, to_toml
from torchtitan_diloco.config.parsing.expansion import PATHS, hub_paths, path_items, require_expanded
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.fields import keys

TWO_SITES = """
[hub]
dir = "$HUB_DISK/state"
[[islands]]
id = 0
job.dump_folder = "$SCRATCH/runs"
[[islands]]
id = 1
job.dump_folder = "$UNSET/runs"
"""


@pytest.fixture(autouse=True)
def environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, value in {
        "SCRATCH": "/scratch/a b",
        "HOME": "/home/me",
        "EMPTY": "",
        "NESTED": "~/$HOME",
    }.items():
        monkeypatch.setenv(name, value)
    for name in ("UNSET", "HUB_DISK"):
        monkeypatch.delenv(name, raising=False)


def load(*overrides: str, text: str = "") -> Resolved:
    Path("run.toml").write_text(f'[model]\nname = "llama3"\n{text}')
    return load_config("run.toml", overrides)


def setting(key: str, path: str) -> list[str]:
    lists = {
        "data.sources": [{"path": path, "prepare_from": path}],
        "hub.spools": [path],
        "hub.mirrors": [{"remote": "site:/spool", "dir": path}],
    }
    return [f"--{key}", json.dumps(lists[key]) if key in lists else path]


@pytest.mark.parametrize(
    "path",
    [
        "$SCRATCH/runs", "${SCRATCH}_old", "~", "~/runs", "~root/runs", "a/~", "a$", "a$/b", "$NESTED", r"\$SCRATCH",
        r"\~/a", "${UNSET:-$SCRATCH}/a", "${UNSET:-${EMPTY:-~/b}}/a", "a${EMPTY-b}", "${SCRATCH:-$UNSET}", "${HOME:?no}",
    ],
)  # fmt: skip
def test_a_path_expands_as_in_bash_and_survives_being_stored(path: str) -> None:
    config = load("--job.dump_folder", path).one_island().config
    assert config.job.dump_folder == subprocess.check_output(
        ["bash", "-c", f'x={path}; printf %s "$x"'], text=True
    )
    Path("stored.toml").write_text(to_toml(config))
    assert load_config("stored.toml").one_island().config == config


@pytest.mark.parametrize("key", PATHS)
def test_every_path_setting_is_expanded_and_checked(key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torchtitan_diloco.config.load.broken_relations", lambda *_: ())
    monkeypatch.setattr("torchtitan_diloco.config.hf_config.model_settings", lambda _: {})
    config = load(*setting(key, "$SCRATCH/x")).config
    assert {path for _, path in path_items(config, [key])} == {"/scratch/a b/x"}
    with pytest.raises(ConfigError, match=f"{key}.*control characters"):
        load(*setting(key, "a\nb"))


def test_settings_named_like_paths_are_listed_as_paths() -> None:
    assert {key for key in keys() if re.search(r"[._](path|folder|dir|file|csv)$", key)} <= set(PATHS)


@pytest.mark.parametrize(
    "path",
    ["$(pwd)", "`pwd`", "${HOME:-$(pwd)}", "${HOME", "${HOME%/*}", "a$$", "${A:-" * 2000],
    ids=range(7),
)
def test_other_shell_syntax_is_refused_with_its_line(path: str) -> None:
    with pytest.raises(ConfigError, match=r"run.toml:4: job.dump_folder: cannot expand"):
        load(text=f"[job]\ndump_folder = '{path}'")


@pytest.mark.parametrize(
    "path, reason",
    [("$UNSET/a", "UNSET is not set"), ("$EMPTY/a", "EMPTY is empty"), ("~no-one/a", "~no-one;")],
)
def test_an_undefined_name_is_an_error(path: str, reason: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(ConfigError, match=f"job.dump_folder: .*{reason}"):
        load(text=f"[job]\ndump_folder = '{path}'").one_island()
    for command in (
        ["validate"],
        ["amend"],
        ["hub", "serve"],
        ["preflight"],
        ["slurm", "submit", "--dry-run", "--site", "leonardo"],
    ):
        assert dispatch([*command, "run.toml", "--semi_sync.outer.lr", "0.5"]) == 2
        assert reason in capsys.readouterr().err
    with pytest.raises(ConfigError, match=reason):
        request_of(Path("run.toml"), [], islands=None, ranks=None, max_restarts=0, fresh=False)
    assert list(Path().iterdir()) == [Path("run.toml")]


def test_variables_of_other_islands_and_of_the_hub_may_be_unset(capsys: pytest.CaptureFixture[str]) -> None:
    assert load("--island.id", "0", text=TWO_SITES).one_island().config.job.dump_folder == "/scratch/a b/runs"
    assert dispatch(["validate", "run.toml"]) == 0
    assert 'warning: job.dump_folder: cannot expand "$UNSET/runs"' in capsys.readouterr().out
    assert dispatch(["validate", "run.toml", "--island.id", "1"]) == 2
    Path("stored.toml").write_text(to_toml(load(text=TWO_SITES).config))
    run = load_config("stored.toml").config
    assert for_island(run, 0).job.dump_folder == "/scratch/a b/runs"
    with pytest.raises(ConfigError, match="UNSET is not set"):
        require_expanded(for_island(run, 1))
    with pytest.raises(ConfigError, match="HUB_DISK is not set"):
        require_expanded(run, hub_paths(run))


@pytest.mark.parametrize("root", ["$SCRATCH", "$UNSET", "~"])
def test_a_run_stored_under_the_literal_name_is_found(root: str) -> None:
    Path(f"{root}/runs/run/island-0/{root}/saved").mkdir(parents=True)
    Path(f"{root}/corpus").mkdir()
    paths = {
        "job.dump_folder": f"{root}/runs",
        "checkpoint.folder": f"{root}/saved",
        "data.sources": f"{root}/corpus",
    }
    resolved = load(*(word for item in paths.items() for word in setting(*item))).one_island()
    assert {path for _, path in path_items(resolved.config, paths)} == set(paths.values())
    assert sum("literal name" in note for note in resolved.notes) == 3


def test_a_new_run_does_not_join_an_old_one_under_the_literal_name() -> None:
    Path("$SCRATCH/old").mkdir(parents=True)
    assert load("--job.dump_folder", "$SCRATCH").config.job.dump_folder == "/scratch/a b"


def test_rules_apply_to_the_expanded_path(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"checkpoint\.folder: .*/scratch/a b"):
        load("--checkpoint.folder", "$SCRATCH", "--semi_sync.num_islands", "2")
    monkeypatch.setenv("SCRATCH", "a\nb")
    with pytest.raises(ConfigError, match="control characters"):
        load("--job.dump_folder", "$SCRATCH")
