"""The supervisor of `hub serve --restart`, with a script in the hub's place."""

import logging
import signal
import sys

import pytest

from torchtitan_diloco.hub import restarts

# Each start takes the next line of the file "plan". A hub that "listens" waits until the supervisor has seen its port.
HUB = """
import os, signal, sys, time
from pathlib import Path

step, _, rest = Path("plan").read_text().partition("\\n")
Path("plan").write_text(rest)
def listens():
    Path("new").write_text("4711")
    os.system(f"mv new {sys.argv[-1]}.new && mv {sys.argv[-1]}.new {sys.argv[-1]}")
    while not Path("port").exists():
        time.sleep(0.01)
    Path("port").unlink()
def is_stopped(code):
    signal.signal(signal.SIGTERM, signal.SIG_DFL if code is None else lambda *_: sys.exit(code))
    os.kill(os.getppid(), signal.SIGINT)
    time.sleep(300)
exec(step)
"""


@pytest.fixture
def supervise(tmp_path, monkeypatch):
    """Return the exit code and the reported failures. All lines of the plan must be used."""
    monkeypatch.chdir(tmp_path)
    for name, seconds in {"FIRST_DELAY_S": 0.01, "LONGEST_DELAY_S": 0.03, "POLL_S": 0.005}.items():
        monkeypatch.setattr(restarts, name, seconds)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)}

    def run(*plan, unattended=False):
        failures = []
        (tmp_path / "plan").write_text("\n".join(plan))
        code = restarts.supervise(
            lambda _: [sys.executable, "-Sc", HUB], tmp_path / "port", failures.append, unattended
        )
        assert (tmp_path / "plan").read_text() == ""
        return code, failures

    yield run
    for number, handler in handlers.items():
        signal.signal(number, handler)


def test_a_hub_that_has_served_is_restarted_with_growing_delays(supervise, caplog):
    caplog.set_level(logging.WARNING)
    plan = "listens(); os.kill(os.getpid(), 9)", "sys.exit(2)", "sys.exit(75)", "listens(); is_stopped(0)"
    assert supervise(*plan) == (0, ["the hub exited with 2"])
    assert [record.args[1] for record in caplog.records] == [0.01, 0.02, 0.03]


@pytest.mark.parametrize(
    "step, code",
    [
        ("sys.exit(2)", 2),  # wrong settings at the first start
        ("listens(); sys.exit(3)", 3),  # another hub has taken over
        ("listens(); is_stopped(2)", 2),  # the last save has failed
        ("is_stopped(None)", 0),  # during the imports
    ],
)
def test_these_ends_are_final(supervise, step, code):
    assert supervise(step)[0] == code


def test_an_unattended_first_start_that_fails_is_reported_once_and_repeated(supervise):
    plan = *["sys.exit(2)"] * 3, "listens(); is_stopped(0)"
    assert supervise(*plan, unattended=True) == (0, ["the hub exited with 2"])
