"""Every command accepts the usual spelling of an argument, and the others that its reference lists."""

import re
from dataclasses import MISSING
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import pytest

from tests.helpers.command_lines import parse
from torchtitan_diloco.cli import COMMANDS, FIRST_RUNS, GROUPS, dispatch
from torchtitan_diloco.cli.arguments import POSITIONAL, Argument, arguments_of
from torchtitan_diloco.cli.reference import entries, page, parsers
from torchtitan_diloco.cli.sources import run_folders
from torchtitan_diloco.errors import UserError

REPO = Path(__file__).parents[3]
ARGUMENTS = {
    f"{parser.name} {name}".strip(): list(arguments_of(options))
    for command in COMMANDS
    for parser in parsers(command)
    for name, options in (parser.subcommands or {"": parser.options}).items()
}
RESPELLED = [
    pytest.param(command, argument, spelling, id=f"{command} {spelling}")
    for command, arguments in ARGUMENTS.items()
    for argument in arguments
    for spelling in argument.spellings
    if spelling != argument.spelling
]


def words(spelling: str, value: str) -> list[str]:
    return [value] if spelling == POSITIONAL else [spelling, value]


def line_without(command: str, omitted: Argument) -> list[str]:
    """The command with all its other required arguments."""
    line = command.split()
    for argument in ARGUMENTS[command]:
        if argument.default is MISSING and argument.field is not omitted.field:
            is_choice = get_origin(argument.kind) is Literal
            line += words(argument.spelling, get_args(argument.kind)[0] if is_choice else "1")
    return line


def options_of(line: str) -> Any:
    return parse(line.split())[0]


@pytest.mark.sample(10)
@pytest.mark.parametrize("command, argument, spelling", RESPELLED)
def test_another_spelling_means_the_same_and_must_agree(
    command: str, argument: Argument, spelling: str, capsys: pytest.CaptureFixture[str]
) -> None:
    line = line_without(command, argument)
    other = words(spelling, "7")
    usual = words(argument.spelling, "7")
    expected = parse([*line, *usual])
    assert str(getattr(expected[0], argument.field.name)) == "7"
    for given in (other, ["=".join(other)], [*other, *usual], [*usual, *other]):
        assert parse([*line, *given]) == expected
    differing = words(argument.spelling, "8")
    for given in ([*other, *differing], [*differing, *other]):
        with pytest.raises(UserError, match="give only one"):
            parse([*line, *given])
        assert dispatch([*line, *given]) == 2
        assert " ".join(other) in capsys.readouterr().err


def test_one_idea_has_one_usual_spelling() -> None:
    for command, arguments in ARGUMENTS.items():
        for argument in arguments:
            name, spellings = argument.field.name, argument.spellings
            assert argument.spelling not in ("--to", "--folder") and not argument.spelling.endswith("-ms"), (
                command
            )
            assert ("-o" in spellings) == (argument.spelling == "--output"), command
            assert name != "island" or (argument.spelling == "--island" and "--island.id" in spellings), (
                command
            )
            # preflight's --run is a second file, beside the hub's.
            assert (
                name not in ("run", "runs", "file")
                or argument.spelling == POSITIONAL
                or command == "preflight"
            )


@pytest.mark.parametrize(
    "line, field, value",
    [
        ("export run -o out --format hf", "to", Path("out")),
        ("data push --host a --output /b c --site s", "paths", (Path("c"),)),
        ("data verify a --site s --output /b", "to", "/b"),
        ("rollback run --step -1", "to", -1),
        ("rollback run --step 4 --step 8", "to", 8),
        ("selftest --folder=out", "folder", Path("out")),
        ("slurm drain --island 1 x", "run", "x"),
        ("hub add --host a hub 3", "island", 3),
        ("hub revoke --island 3 hub", "folder", Path("hub")),
        ("lighthouse --join_timeout_s 1.001", "join_timeout_ms", 1001),
        ("lighthouse --quorum-tick-s 0.05", "quorum_tick_ms", 50),
        ("status run --check --ignore a --ignore b", "ignore", ("a", "b")),
        ("forward hub:1 --bind [::1]:7", "bind", "::1"),
        ("forward hub:1 --bind ::1 --port 7", "bind", "::1"),
        ("forward hub:1 --bind localhost:7 --port 7", "port", 7),
        ("forward hub:1", "port", 29520),
    ],
)
def test_command_lines_are_read_as_meant(line: str, field: str, value: Any) -> None:
    assert getattr(options_of(line), field) == value


@pytest.mark.parametrize(
    "line",
    [
        "rollback run --step",
        "rollback run --to 4",
        "export run --to out --format hf",
        "slurm drain --run x",
        "slurm status",
        "slurm status a b",
        "hub add hub",
        "hub add hub 1 2",
        "hub add hub 1 --hub.bind a",
        "lighthouse --join-timeout-ms 1000",
        "lighthouse --join-timeout-s nan",
        "lighthouse --join-timeout-s 0.0001",
        "forward hub:1 --bind localhost:7 --port 8",
        "export run --out x --format hf",  # no release accepts abbreviations, so a new flag breaks none
        "forward hub:1 --po 7",
    ],
)
def test_wrong_command_lines_are_refused(line: str) -> None:
    with pytest.raises(UserError):
        options_of(line)


def test_commands_without_an_island_flag_keep_island_id_as_a_setting() -> None:
    assert parse(["hub", "serve", "a.toml", "--island.id", "1"])[1] == ["--island.id", "1"]


def test_a_toml_file_stands_for_the_folders_of_its_islands(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FAST", "fast")
    file = Path("run.toml")
    file.write_text('[[islands]]\nid = 0\n[[islands]]\nid = 1\njob.dump_folder = "$FAST"\n')
    assert run_folders(file) == [Path("outputs/run")]
    Path("fast/run/island-1").mkdir(parents=True)
    assert run_folders(file) == [Path("fast/run")]
    Path("outputs/run/island-0").mkdir(parents=True)
    assert run_folders(file) == [Path("outputs/run"), Path("fast/run")]
    assert run_folders(file, island=1) == [Path("fast/run")]


def test_help_lists_the_commands_by_purpose(capsys: pytest.CaptureFixture[str]) -> None:
    assert dispatch(["--help"]) == 0
    listed = re.findall(r"^(?:(\S.*):$|  (\S+)  )", capsys.readouterr().out, re.M)
    assert ["".join(pair) for pair in listed] == [
        *FIRST_RUNS,
        *(name for title, commands in GROUPS.items() for name in (title, *commands)),
    ]


def test_the_command_reference_is_up_to_date() -> None:
    """If this fails: python -m torchtitan_diloco.cli.reference > docs/reference/cli.md"""
    assert (REPO / "docs" / "reference" / "cli.md").read_text(encoding="utf-8") == page()


@pytest.mark.parametrize("command", COMMANDS)
def test_the_reference_has_every_flag_of_help_with_a_sentence_and_a_default(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for entry in entries(command):
        if not entry.rows:
            continue
        with pytest.raises(SystemExit, match="0"):
            dispatch([*entry.name.split(), "--help"])
        printed = re.findall(r"^(?:│ |  )(?:-\w(?: \w+)?, )?(--[a-z][a-z-]*)", capsys.readouterr().out, re.M)
        listed = re.findall(r"--[a-z-]+", " ".join(row.syntax for row in entry.rows))
        assert set(printed) == {"--help", *listed} - {"--no-wait"}, entry.name
        for row in entry.rows:
            assert row.meaning.endswith((".", '".')) and row.default not in ("`None`", "``", "`[]`"), row
