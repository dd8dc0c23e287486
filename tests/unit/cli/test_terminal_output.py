"""What commands print to a terminal of 80 columns, and what they keep for pipes."""

import json
import os
import re
import termios
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, redirect_stdout, suppress

import pytest

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.init import recipes
from torchtitan_diloco.cli.stdio import wrap


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")  # rich measures the terminal of the process, not that of its stream
    (tmp_path / "a.toml").write_text(recipes()["quickstart"])


def in_terminal(command):
    """Return the lines that a command writes to a pseudo-terminal, without colours."""
    master, slave = os.openpty()
    termios.tcsetwinsize(slave, (24, 80))

    def read():
        data = b""
        with suppress(OSError):  # Linux reports the end as an error
            while chunk := os.read(master, 4096):
                data += chunk
        os.close(master)
        return data.decode()

    with ThreadPoolExecutor() as pool:
        output = pool.submit(read)
        with (
            open(slave, "w") as terminal,
            redirect_stdout(terminal),
            redirect_stderr(terminal),
            suppress(SystemExit),
        ):
            dispatch(command.split())
    return re.sub(r"\x1b\[[\d;]*m", "", output.result()).splitlines()


@pytest.mark.parametrize(
    "command",
    [
        "--help",
        "run --help",
        "init --list",
        "slurm sites",
        "plan a.toml --wan 2Gbit,25ms",
        "validate a.toml --training.steps 3",
        "run a.toml --nothing.like_it 3",
    ],
)
def test_output_fits_the_terminal(command):
    lines = in_terminal(command)
    assert lines and [line for line in lines if len(line) > 80] == []


def test_validate_is_short_unless_asked_and_breaks_no_line_in_a_pipe(capsys):
    lines = in_terminal("validate a.toml --checkpoint.enable false")
    assert len(lines) < 12
    assert lines[-1] == "a.toml is valid, with 1 warning (--all lists every key)"
    for command in ("validate --all a.toml", "validate a.toml --all --optimizer.lr 1"):
        assert any("optimizer.eps" in line for line in in_terminal(command))
    assert dispatch(["validate", "a.toml", "--checkpoint.enable", "false"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[-1] == "a.toml is valid, with 1 warning (--all lists every key)"
    assert len(lines) < 12 and len(lines[-2]) > 80


def test_json_and_job_scripts_stay_whole_in_a_terminal(capsys):
    assert json.loads("\n".join(in_terminal("plan a.toml --wan 2Gbit --json")))["warnings"]
    submit = "slurm submit a.toml --site cloud --island 0 --dry-run"
    assert dispatch(submit.split()) == 0
    script = capsys.readouterr().out.splitlines()
    assert in_terminal(submit)[-len(script) :] == script


@pytest.mark.parametrize(
    "before, copied",
    [
        ("  ", "torchtitan-diloco export outputs/run -o model"),
        ("  ", "export HTTPS_PROXY=http://login:1 NO_PROXY=a"),
        ("  ", "--semi_sync.sync_every 100 --semi_sync.overlap 3"),
        ("  ", 'slurm.setup = ["module load a", "module load b"]'),
        ("", "*/5 * * * * /scratch/run/restart-mirror.sh >/dev/null"),
        ("Start the hub with: ", "cd hub && torchtitan-diloco hub serve hub.toml"),
        ("it isn't private; run ", "`chmod 600 the/token/of/this/island`"),
        ("nothing is saved; set ", "checkpoint.enable = true"),
        ("run folder: ", "/scratch/my runs/a-long-name/with-hyphens"),
    ],
)
def test_text_that_users_copy_is_not_broken(before, copied):
    wrapped = wrap(before + copied, 20)
    assert copied in wrapped and wrapped.split() == (before + copied).split()


@pytest.mark.parametrize("command", ["validate", "run", "plan", "preflight", "slurm submit", "sweep"])
@pytest.mark.parametrize(
    "wrong, meant",
    [
        ("--lr 1", "optimizer.lr"),
        ("--learning-rate=1", "optimizer.lr"),
        ("--steps 10", "training.steps"),
        ("training.steps=10", "write --training.steps=10"),
    ],
)
def test_a_setting_without_its_section_or_dashes_gets_a_suggestion(command, wrong, meant, capsys):
    assert dispatch(f"{command} a.toml {wrong}".split()) == 2
    assert meant in capsys.readouterr().err
