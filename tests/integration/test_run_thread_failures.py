"""Real runs in which one thread of island 0 raises KeyError, and what `status` then shows."""

import json
import subprocess
import sys

import pytest

from harness.real_run import local_run, offline, write_config
from tests.helpers import event_schema
from tests.helpers.timeouts import port_of, until

SITECUSTOMIZE = """
import os, pkgutil, sys, threading

if {condition}:
    owner, _, name = {target!r}.rpartition(".")
    owner = pkgutil.resolve_name("torchtitan_diloco." + owner)
    original = getattr(owner, name)

    def broken(*arguments, **named):
        if threading.current_thread().name == {thread!r}:
            raise KeyError("injected")
        return original(*arguments, **named)

    setattr(owner, name, broken)
"""
SMALL = ("--model.n_layers", "1", "--max-restarts", "0", "--lighthouse.heartbeat_timeout_s", "10")
HUB = ("--transport.kind", "hub")
GOSSIP = ("--semi_sync.method", "gossip")


def breaking(folder, thread, target, rank=0):
    """Return a folder for PYTHONPATH, with which ``target`` fails in that thread and rank of island 0."""
    condition = f'os.environ.get("RANK") == "{rank}" and "--island.id 0" in " ".join(sys.orig_argv)'
    return _customizing(folder, condition=condition, target=target, thread=thread)


def _customizing(folder, **fields):
    (folder / "python").mkdir()
    (folder / "python" / "sitecustomize.py").write_text(SITECUSTOMIZE.format(**fields))
    return folder / "python"


def status(run, *options):
    command = [sys.executable, "-m", "torchtitan_diloco", "status", str(run.path), *options]
    environment = offline() | {"COLUMNS": "400"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False).stdout


@pytest.mark.parametrize(
    "thread, target, options",
    [
        ("bulk", "exchange.gloo.data_plane.GlooDataPlane.exchange", ()),
        ("stream-0", "exchange.gloo.process_group.group_on", ()),
        ("lighthouse-quorum", "exchange.gloo.membership.Membership._see", ()),
        ("hub-slot", "exchange.hub_client.slots.SlotExchange._exchange", HUB),
        ("hub-beat", "exchange.hub_client.session.Session._send_heartbeats", HUB),
        ("gossip-send", "exchange.gossip.session.Channel._put", GOSSIP),
    ],
)
def test_an_island_ends_with_a_thread_that_it_needs(tmp_path, corpus, thread, target, options):
    config = write_config(tmp_path, corpus)
    path = breaking(tmp_path, thread, target)
    with local_run(tmp_path, config, *SMALL, *options, "--training.steps", "100000", path=path) as run:
        until(lambda: run.events(0, "error"), "the error")
        until(lambda: not run.trainers(0), "the island's exit")
        island = json.loads(status(run, "--json"))["islands"][0]
        reason = f"thread \"{thread}\" has failed (KeyError: 'injected'); see the log"
        assert (island["state"], island["reason"]) == ("down", reason)
        assert reason in status(run)
        assert "in broken" in run.logs(), "the traceback"
        assert event_schema.problems(run.events(0)) == []


def test_rank_0_does_not_wait_for_a_rank_whose_pool_has_failed(tmp_path, corpus):
    path = breaking(tmp_path, "rank-pool", "island.rank_pool.start_thread", rank=1)
    options = ("--ranks", "2,1", "--semi_sync.overlap", "2", "--training.steps", "100000")
    with local_run(tmp_path, write_config(tmp_path, corpus), *SMALL, *options, path=path) as run:
        until(lambda: 'thread "rank-pool" has failed' in run.logs(), "the error")
        until(lambda: not run.trainers(0), "the island's exit")
        assert json.loads(status(run, "--json"))["islands"][0]["state"] == "down"


@pytest.mark.parametrize(
    "thread, target, options",
    [
        ("disk-watch", "island.lifecycle.failures.DiskWatch.check", ()),
        ("hub-report", "exchange.hub_client.reporter.Reporter._report", HUB),
    ],
)
def test_a_run_finishes_without_a_thread_that_only_watches(tmp_path, corpus, thread, target, options):
    path = breaking(tmp_path, thread, target)
    with local_run(tmp_path, write_config(tmp_path, corpus), *SMALL, *options, path=path) as run:
        assert run.end() == 0, run.output + run.errors
    assert len(run.common_digests()) == 4
    assert f"island 0: thread \"{thread}\" has failed (KeyError: 'injected'); training continues" in status(
        run
    )


def test_the_lighthouse_serves_on_without_its_marks_thread(tmp_path, corpus):
    config = write_config(tmp_path, corpus)
    path = _customizing(tmp_path, condition="True", target="net.mark_keeper.MarkKeeper.keep", thread="marks")
    command = [sys.executable, "-m", "torchtitan_diloco", "lighthouse", str(config), "--bind", "127.0.0.1:0"]
    port_file = tmp_path / "port"
    with subprocess.Popen(
        [*command, "--port-file", str(port_file)], cwd=tmp_path, env=offline(path)
    ) as lighthouse:
        try:
            address = f"http://127.0.0.1:{port_of(lighthouse, port_file, tmp_path / 'log')}"
            with local_run(tmp_path, config, *SMALL, "--lighthouse.address", address) as run:
                assert run.end() == 0, run.output + run.errors
        finally:
            lighthouse.kill()
    assert "the Lighthouse: thread \"marks\" has failed (KeyError: 'injected')" in status(run)
