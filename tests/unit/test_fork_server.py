"""A forked test process looks like a new one, and a command that a fork cannot reproduce is not forked."""

import json
import os
import signal
import subprocess
import sys
from functools import partial

import pytest

from harness.real_run import offline

pytestmark = [
    pytest.mark.ci,
    pytest.mark.skipif(os.environ.get("DILOCO_TEST_FORK") == "0", reason="DILOCO_TEST_FORK is 0"),
]


def describe(folder, *arguments, **options):
    """Run ``tests.helpers.describe_process``, and return whether it was forked and its other facts."""
    options = {"cwd": folder, "env": offline() | {"WORD": "é b"}, **options}
    command = [sys.executable, "-m", "tests.helpers.describe_process", *arguments]
    done = subprocess.run(command, input="typed", capture_output=True, text=True, check=False, **options)
    facts = json.loads(done.stdout) | {"code": done.returncode, "errors": done.stderr}
    return facts.pop("forked"), facts


@pytest.mark.parametrize("new_session", [False, True])
def test_a_forked_process_and_its_child_look_like_new_ones(new_session, tmp_path, monkeypatch):
    options = {
        "start_new_session": new_session,
        "preexec_fn": partial(signal.signal, signal.SIGUSR1, signal.SIG_IGN),
    }
    forked, facts = describe(tmp_path, "two words", "--child", **options)
    assert forked and facts["child"].pop("forked")
    monkeypatch.setattr("tests.helpers.fork_server.enabled", False)
    forked, expected = describe(tmp_path, "two words", "--child", **options)
    assert not forked and not expected["child"].pop("forked")
    assert facts == expected
    assert (facts["code"], facts["input"], facts["word"], facts["errors"]) == (
        3,
        "typed",
        "é b",
        "at exit\n" * 2,
    )


@pytest.mark.real_processes
def test_the_marker_starts_a_new_interpreter(tmp_path):
    assert not describe(tmp_path)[0]


@pytest.mark.parametrize("variable", ["OMP_NUM_THREADS", "ATEN_CPU_CAPABILITY", "CUDA_VISIBLE_DEVICES"])
def test_a_variable_that_is_read_at_the_start_prevents_the_fork(variable, tmp_path):
    assert not describe(tmp_path, env=offline() | {variable: "2"})[0]


def test_another_copy_of_a_module_prevents_the_fork(tmp_path):
    path = os.pathsep.join([str(tmp_path), offline()["PYTHONPATH"]])
    assert not describe(tmp_path, env=offline() | {"PYTHONPATH": path})[0]
    (tmp_path / "torchft.py").touch()
    assert not describe(tmp_path)[0]
