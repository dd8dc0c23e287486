"""The supervisor of `hub serve --restart`, with a script in the hub's place."""

import logging
import signal
import sys
from pathlib import Path

import pytest

from torchtitan_diloco.hub import restarts

# Each start takes the next line of the file "plan". A hub that "listens" waits until the supervisor has seen its port.
HUB = """
import asyncio, os, signal, sys, time
from pathlib import Path

step, _, rest = Path("plan").read_text().partition("\\n")
Path("plan").write_text(rest)
from torchtitan_diloco.hub import restarts as heartbeat
heartbeat.BEAT_S = 0.01
beats = heartbeat.Heartbeat()
def serves(call):
    async def main():
        task = asyncio.create_task(beats.beat_in_loop())
        await asyncio.sleep(0)
        call()
    asyncio.run(main())
def computes(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass
def listens():
    beats.port = 4711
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
    monkeypatch.setenv("PYTHONPATH", str(Path(restarts.__file__).parents[2]))
    for name, seconds in {"FIRST_DELAY_S": 0.01, "LONGEST_DELAY_S": 0.03, "POLL_S": 0.005}.items():
        monkeypatch.setattr(restarts, name, seconds)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)}

    def run(*plan, unattended=False, freeze_timeout_s=0):
        failures = []
        (tmp_path / "plan").write_text("\n".join(plan))
        code = restarts.supervise(
            lambda _: [sys.executable, "-c", HUB],
            tmp_path / "port",
            failures.append,
            unattended,
            freeze_timeout_s,
        )
        assert (tmp_path / "plan").read_text() == ""
        return code, failures

    yield run
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.ci
def test_a_hub_that_has_served_is_restarted_with_growing_delays(supervise, caplog):
    caplog.set_level(logging.WARNING)
    plan = "listens(); os.kill(os.getpid(), 9)", "sys.exit(2)", "sys.exit(75)", "listens(); is_stopped(0)"
    assert supervise(*plan) == (0, ["the hub exited with 2"])
    assert [record.args[1] for record in caplog.records] == [0.01, 0.02, 0.03]


@pytest.mark.sample(3)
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


@pytest.mark.ci
def test_an_unattended_first_start_that_fails_is_reported_once_and_repeated(supervise):
    plan = *["sys.exit(2)"] * 3, "listens(); is_stopped(0)"
    assert supervise(*plan, unattended=True) == (0, ["the hub exited with 2"])


def test_a_command_that_cannot_be_started_is_a_failed_start(supervise, caplog):
    assert restarts.supervise(lambda _: ["./missing"]) == 1
    assert "cannot be started" in caplog.text


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize(
    "freeze, message",
    [
        ("os.kill(os.getpid(), signal.SIGSTOP)", "has been frozen"),
        ("serves(lambda: time.sleep(300))", "has been frozen"),
        ("serves(lambda: computes(300))", "has been computing"),
    ],
)
def test_a_frozen_hub_is_replaced(supervise, caplog, capfd, freeze, message):
    assert supervise(f"listens(); {freeze}", "listens(); is_stopped(0)", freeze_timeout_s=1) == (0, [])
    assert message in caplog.text
    assert ("in serves" in capfd.readouterr().err) == ("serves" in freeze)  # the stack


@pytest.mark.ci
def test_a_hub_that_loads_computes_and_saves_for_longer_than_the_timeout_is_left_alone(supervise, caplog):
    step = "time.sleep(1.5); listens(); serves(lambda: computes(2.5)); time.sleep(1.5); is_stopped(0)"
    assert supervise(step, freeze_timeout_s=1) == (0, []) and "killing" not in caplog.text


@pytest.mark.ci
def test_a_stop_does_not_wait_forever_for_a_frozen_hub(supervise):
    deaf = "signal.signal(signal.SIGTERM, signal.SIG_IGN); os.kill(os.getppid(), signal.SIGINT)"
    assert supervise(f"listens(); {deaf}; serves(lambda: time.sleep(300))", freeze_timeout_s=1)[0] == 1
