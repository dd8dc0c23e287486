"""Callbacks receive an island's events in their own processes."""

from pathlib import Path

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco import api
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.run import request_of
from torchtitan_diloco.config.load import agreement
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.callbacks import Callbacks, require_callbacks
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.run.sweep.names import settings_digest

HOOKS = """
import os, signal, threading

def fail(event):
    os.kill(os.getpid(), signal.SIGUSR1)  # Slurm's warning
    print(event["event"])
    raise ValueError("the callback's mistake")

def crash(event): os._exit(3)
def block(event): threading.Event().wait()
def needs_two(event, other): pass
async def later(event): pass
"""


@pytest.fixture(autouse=True)
def hooks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("hooks.py").write_text(HOOKS)


def deliver(names: list[str], grace_s: float) -> None:
    trace = Trace(Path("island-0"), 0, "a")
    trace.event("of_the_previous_job")
    callbacks = Callbacks(names, Path("island-0"))
    for kind in ("start", "leave", "end"):
        trace.event(kind)
    trace.close()
    callbacks.close(grace_s)


def test_new_events_arrive_in_order_despite_exceptions_signals_and_another_callbacks_crash(capfd, caplog):
    deliver(["hooks:crash", "hooks:fail"], HANG_S)
    output = capfd.readouterr()
    assert output.out.split() == ["start", "leave", "end"]
    assert output.err.count("ValueError: the callback's mistake") == 2
    assert caplog.messages == ['job.callbacks: "hooks:crash" has crashed, and has missed events']


def test_a_blocked_callback_does_not_keep_the_island_from_exiting(caplog):
    deliver(["hooks:block"], 0.2)
    assert "was too slow" in caplog.text


@pytest.mark.parametrize(
    "name, cause",
    [
        ("hook:fail", "No module named 'hook'"),
        ("hooks:fails", "no attribute 'fails'"),
        ("hooks:os", "not a callable"),
        ("hooks:needs_two", "'other'"),
        ("hooks:later", "async"),
    ],
)
def test_an_unusable_callback_is_refused_with_the_cause(name, cause):
    with pytest.raises(UserError, match=f"job.callbacks: .*{cause}"):
        require_callbacks([name])


def test_commands_refuse_a_misspelt_callback_unless_the_job_has_its_own_environment():
    arguments = [str(api.init("run.toml")), "--job.callbacks", "hooks:fails"]
    assert dispatch(["validate", *arguments]) == 2
    assert dispatch(["validate", *arguments, "--slurm.python", "/opt/python"]) == 0
    resolved = api.load_config("run.toml", arguments[1:])
    for purpose in (findings.RUN, findings.SUBMIT):
        first = findings.check(resolved, purpose)[0]
        assert (first.severity, first.key) == ("error", "job.callbacks")


def test_callbacks_do_not_identify_a_run():
    plain, hooked = (
        request_of(api.init("run.toml"), overrides, islands=None, ranks=None, max_restarts=0, fresh=False)
        for overrides in ([], ["--job.callbacks", "hooks:fail"])
    )
    assert agreement(plain.config) == agreement(hooked.config)
    assert settings_digest(plain) == settings_digest(hooked)
