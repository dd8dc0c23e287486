"""One class starts and ends every child process, and one function builds every HTTP server."""

import ast
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.net.http.server import http_server
from torchtitan_diloco.util import process
from torchtitan_diloco.util.process import Child, reap_orphans, run_command

ROOT = Path(process.__file__).parents[1]


def uses(source, name):
    """Count the calls and the subclasses of a dotted name, however it is imported."""
    nodes = list(ast.walk(ast.parse(source)))
    package, _, last = name.rpartition(".")
    spellings = {name, f"{package}.{last.lower()}.{last}"}
    for node in nodes:
        match node:
            case ast.ImportFrom(module=str(module), names=names) if module.partition(".")[0] == package:
                spellings |= {each.asname or last for each in names if each.name == last}
            case ast.alias(name=imported, asname=str(alias)) if imported == package:
                spellings.add(f"{alias}.{last}")
    used = [node.func for node in nodes if isinstance(node, ast.Call)]
    used += [base for node in nodes if isinstance(node, ast.ClassDef) for base in node.bases]
    return sum(ast.unparse(node).partition("[")[0] in spellings for node in used)


@pytest.mark.parametrize("name, owner", [("subprocess.Popen", Child), ("uvicorn.Config", http_server)])
def test_only_its_owner_uses(name, owner):
    """The standalone scripts run without the package."""
    sources = {path: path.read_text() for path in ROOT.rglob("*.py") if path.parent.name != "standalone"}
    package = name.partition(".")[0]
    users = [path for path, text in sources.items() if package in text for _ in range(uses(text, name))]
    assert users == [Path(sys.modules[owner.__module__].__file__)], f"use {owner.__name__}"


@pytest.mark.parametrize(
    "source",
    [
        "subprocess.Popen(command)",
        "import subprocess as sp; sp.Popen(command)",
        "from subprocess import Popen as Start; Start(command)",
        "class Own(subprocess.Popen[bytes]): pass",
    ],
)
def test_another_use_is_found(source):
    assert uses(source, "subprocess.Popen") == 1


def start(script, **options):
    """Run a shell script that prints a pid. Return the child and that process."""
    child = Child(["sh", "-c", script], stdout=subprocess.PIPE, **options)
    return child, psutil.Process(int(child.stdout.readline()))


def has_ended(one):
    try:
        return one.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("own_session", [False, True])
def test_a_child_that_ignores_the_stop_is_killed_with_a_descendant_in_another_session(own_session):
    script = "setsid sh -c 'echo $$; exec sleep 300' & wait"
    child, descendant = start(script, own_session=own_session, ignored_signals=[signal.SIGTERM])
    assert child.stop(grace_s=0.05) is None
    assert child.wait(HANG_S) == -signal.SIGKILL
    until(lambda: has_ended(descendant))


def test_the_orphans_of_a_child_that_has_exited_are_killed():
    child, orphan = start("sleep 300 & echo $!; exit 3", own_session=True)
    child.wait(HANG_S)
    assert child.stop(grace_s=None) == 3
    until(lambda: has_ended(orphan))


def test_a_child_that_writes_much_while_it_stops_does_not_block():
    script = "trap 'head -c 1000000 /dev/zero; exit 4' TERM; echo $$; while :; do sleep 0.01; done"
    child, _ = start(script)
    assert child.stop(grace_s=HANG_S) == 4


def test_a_reused_pid_is_left_alone():
    ended = Child(["true"], own_session=True)
    ended.wait(HANG_S)
    other = Child(["sleep", "300"], own_session=True)
    ended.pid = other.pid
    ended.kill_tree()
    assert other.stop(grace_s=HANG_S) == -signal.SIGTERM


def test_reaping_orphans_keeps_the_exit_code_of_a_child():
    child = Child(["sh", "-c", "exit 5"])
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    reap_orphans()
    assert child.wait(HANG_S) == 5


def test_a_child_gets_the_signal_when_its_parent_is_killed():
    code = (
        "import signal; from torchtitan_diloco.util.process import Child\n"
        "child = Child(['sleep', '300'], own_session=True, parent_death_signal=signal.SIGTERM)\n"
        "print(child.pid, flush=True); signal.pause()"
    )
    with Child([sys.executable, "-c", code], stdout=subprocess.PIPE, cwd=ROOT.parent) as parent:
        child = psutil.Process(int(parent.stdout.readline()))
        parent.kill()
    until(lambda: has_ended(child))


def test_a_users_command_that_has_ended_keeps_its_work_in_the_background(tmp_path):
    script = f"(until [ -e {tmp_path}/go ]; do sleep 0.01; done; touch {tmp_path}/done) &"
    assert run_command(["sh", "-c", script], os.environ, ("timeout_s", HANG_S)).code == 0
    (tmp_path / "go").touch()
    until((tmp_path / "done").exists)
