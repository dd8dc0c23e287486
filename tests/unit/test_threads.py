"""No thread dies in silence: all start through ``runtime``, and a failure ends a wait or raises an alert."""

import ast
import asyncio
import copy
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.events import events
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle import watchdog
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.lifecycle.failures import threads_watched
from torchtitan_diloco.observe import heartbeats
from torchtitan_diloco.semi_sync.gateway_calls import wait_for
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.util import runtime
from torchtitan_diloco.util.runtime import (
    describe_failure,
    end_training,
    end_training_unless,
    follow,
    in_background,
    report_only,
    start_thread,
)

ROOT = Path(runtime.__file__).parents[1]
THREADS = {
    "Thread",
    "Timer",
    "start_new_thread",
    "ThreadingHTTPServer",
    "ThreadingTCPServer",
    "ThreadingMixIn",
}
POOLS = {"ThreadPoolExecutor", "ThreadPool"}
FUTURES = {"in_background", "submit", "create_task", "ensure_future", "run_in_executor"}

STARTS_THREADS = {"util/runtime.py", "standalone/forward.py", "standalone/mirror.py"}
"""The standalone scripts run without the package. Their threads end their counterparts' waits themselves."""
HAS_POOL = {
    "titan/checkpoint/milestones.py", "data/file_progress.py", "exchange/gossip/session.py", "exchange/heal.py",
    "hub/http/bodies.py", "hub/http/routes.py", "hub/speed.py", "hub/storage/result_log.py",
    "hub/storage/journal.py", "hub/workers/service.py", "net/chunks.py", "outer/kernels/jit.py",
    "outer/kernels/tiles.py", "workflows/init/transfer.py", "titan/checkpoint/manager.py", "hub/core/run.py",
    "data/site/download.py",
}  # fmt: skip
"""Add a file only if it reads the result of each job, or passes the job's future to ``util.runtime.follow``."""
HAS_NO_FUTURE = ("writes.submit", "transport.submit", "tasks.create_task", "pumps.create_task")
"""A ``WriteQueue``, a transport and a ``TaskGroup`` raise the errors of their jobs themselves."""


def last_name(node):
    return ast.unparse(node).rpartition(".")[2]


def bypasses(source, file):
    """Yield the code that starts a thread or a pool directly, or that discards a future."""
    forbidden = (set() if file in STARTS_THREADS else THREADS) | (set() if file in HAS_POOL else POOLS)
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=called) if last_name(called) in forbidden:
                yield ast.unparse(node)
            case ast.ClassDef(bases=bases) if forbidden.intersection(map(last_name, bases)):
                yield node.name
            case ast.alias(name=name, asname=str()) if name in forbidden:
                yield name
            case ast.Expr(value=ast.Call(func=called)) if last_name(called) in FUTURES:
                if not ast.unparse(called).endswith(HAS_NO_FUTURE):
                    yield ast.unparse(node)


def test_every_thread_of_the_package_has_a_handler_for_its_failure():
    files = {str(path.relative_to(ROOT)): path.read_text() for path in ROOT.rglob("*.py")}
    found = [f"{file}: {code}" for file, source in files.items() for code in bypasses(source, file)]
    assert found == [], "use start_thread, in_background or follow of runtime.py"


@pytest.mark.parametrize(
    "source",
    [
        "threading.Thread(target=f).start()",
        "timer = Timer(1, f)",
        "from threading import Thread as Worker",
        "class Worker(threading.Thread): pass",
        "pool = futures.ThreadPoolExecutor(1)",
        "pool.submit(f)",
        "in_background(f)",
        "asyncio.create_task(f())",
    ],
)
def test_a_bypass_is_found(source):
    assert len(list(bypasses(source, "new.py"))) == 1


def fail(error):
    raise error


@pytest.fixture
def island(tmp_path):
    """Yield the drain flag, the trace and a function that lists the alerts of an island that watches its threads."""
    runtime.failures.clear()
    drain = DrainFlag()
    trace = Trace(tmp_path, 0, "a")
    with threads_watched(drain, trace):
        yield drain, trace, lambda: [event["message"] for event in events(tmp_path, "alert")]
    trace.close()
    runtime.failures.clear()


@pytest.mark.parametrize("error", [KeyError("lost"), SystemExit(0)])
def test_an_essential_thread_ends_a_wait_that_knows_nothing_of_it(island, error):
    drain, trace, _ = island
    is_waiting = threading.Event()

    def work():
        is_waiting.wait(HANG_S)
        raise error

    start_thread("beat", work, on_failure=end_training)
    with pytest.raises((KeyError, RuntimeError)) as raised:
        wait_for(IslandGroup(), trace, drain, is_waiting.set, waiting=lambda: None, on_drain=lambda: None)
    assert describe_failure(raised.value).startswith('thread "beat" has failed')


def test_another_thread_raises_an_alert_and_training_continues(island, caplog):
    drain, _, alerts = island
    start_thread("disk-watch", fail, KeyError("lost"), on_failure=report_only).join()
    drain.raise_failure()
    assert alerts() == [
        "thread \"disk-watch\" has failed (KeyError: 'lost'); training continues without it; see the log"
    ]
    assert "Traceback" in caplog.text


def test_a_thread_that_fails_after_its_owner_has_closed_is_ignored(island):
    drain, _, alerts = island
    start_thread("beat", fail, OSError(), on_failure=end_training_unless(lambda: True)).join()
    assert drain.failure is None and alerts() == []


def test_a_failure_before_the_trainer_exists_is_not_lost(island):
    start_thread("control", fail, KeyError("early"), on_failure=end_training).join()
    later = DrainFlag()
    with threads_watched(later, Trace(None, 0, "a")), pytest.raises(KeyError, match="early"):
        later.raise_failure()


def test_a_future_raises_the_error_which_names_its_thread_on_other_ranks_too():
    error = in_background(fail, KeyError("lost"), name="join").exception(HANG_S)
    assert describe_failure(copy.deepcopy(error)) == "thread \"join\" has failed (KeyError: 'lost')"
    assert describe_failure(KeyError("lost")) == ""


def test_jobs_and_tasks_that_nobody_waits_for_are_followed():
    async def crash():
        raise KeyError("task")

    async def run_tasks():
        tasks = [asyncio.create_task(work) for work in (crash(), asyncio.sleep(0), asyncio.sleep(HANG_S))]
        for task in tasks:
            follow("task", task, on_failure=errors.append)
        tasks[-1].cancel()
        await asyncio.wait(tasks)

    errors = []
    with ThreadPoolExecutor(1) as pool:
        follow("job", pool.submit(fail, KeyError("job")), on_failure=errors.append)
    asyncio.run(run_tasks())
    assert [error.args[0] for error in errors] == ["job", "task"]


def test_a_failed_watchdog_does_not_get_its_healthy_rank_killed(island, tmp_path, monkeypatch):
    drain, trace, alerts = island
    monkeypatch.setenv(heartbeats.FOLDER, str(tmp_path))
    monkeypatch.setattr(watchdog, "LOOK_S", 0.01)
    monkeypatch.setattr(watchdog.Watchdog, "look", lambda *_: fail(KeyError("lost")))
    with watchdog.watched(drain, 60.0, tmp_path, trace):
        until(alerts)
        assert not (tmp_path / str(os.getpid())).exists()
