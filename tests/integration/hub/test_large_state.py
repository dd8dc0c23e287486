"""What a large model needs from the hub and its workers: a free event loop, bounded memory and rare saves."""

import asyncio
import gc
import json
import os
import shutil
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import xxhash

from harness.hub_islands import RUN, HubIsland
from harness.threaded_run import serving
from tests.helpers.timeouts import until
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.storage import tensor_files
from torchtitan_diloco.hub.storage.result_log import ResultFiles
from torchtitan_diloco.hub.storage.store import DiskPolicy
from torchtitan_diloco.hub.workers.process import PoolConfig, WorkerEndpoint, WorkerServer
from torchtitan_diloco.outer.digest import Checksum
from torchtitan_diloco.outer.state import OuterState

SIZES = (8192,) * 4
STATE = 8 * sum(SIZES)
RARELY = DiskPolicy(save_interval_s=1e6)
NO_BACKLOG = DiskPolicy(backlog_bytes=0)

Serve = Callable[..., Any]


@pytest.fixture(params=[0, 2], ids=["alone", "workers"])
def serve(request: pytest.FixtureRequest, tmp_path: Path) -> Serve:
    """Run a hub, and its workers, in threads. Each has its own folder below ``tmp_path / name``."""
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text(64 * "a")

    @contextmanager
    def start(name: str = "run", **options: Any) -> Iterator[HubServer]:
        with ExitStack() as stack:
            urls = []
            for k in range(request.param):
                place = WorkerEndpoint("127.0.0.1", 0, RUN, str(tmp_path / name / f"worker-{k}" / "parts"))
                worker = WorkerServer(place, secret.read_text())
                thread = threading.Thread(target=worker.run, daemon=True)
                thread.start()
                stack.callback(thread.join)
                stack.callback(worker.stop)
                urls.append(worker.url)
            pool = PoolConfig(urls=urls, secret=str(secret))
            yield stack.enter_context(serving(tmp_path / name / "hub", pool=pool, **options))

    return start


@pytest.fixture
def versions(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], int]]:
    """Count the anchors from the hub's merges that are still in memory, with the garbage collector off."""
    made, run = [], MergeJob.run

    def tracked(job: Any) -> None:
        run(job)
        made.append(weakref.ref(job.advance.anchor.untyped_storage()))

    monkeypatch.setattr(MergeJob, "run", tracked)
    gc.disable()
    yield lambda: sum(reference() is not None for reference in made)
    gc.enable()


@contextmanager
def island_at(hub: HubServer, number: int = 0, state: Any = None) -> Iterator[HubIsland]:
    island = HubIsland(number, [hub.url], 1, SIZES, CodecConfig(wire="fp4_e3m0"))
    island.state = state or island.state
    try:
        yield island
    finally:
        island.transport.leave("done")


def trained(island: HubIsland, slots: int) -> OuterState:
    island.join()
    island.run(slots)
    return island.state.copy()


@contextmanager
def stalled(owner: Any, name: str) -> Iterator[threading.Event]:
    """Block the calls of a function until the context ends. The event is set by the first one."""
    called, resume, original = threading.Event(), threading.Event(), getattr(owner, name)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, lambda *arguments: (called.set(), resume.wait(), original(*arguments))[-1])
        try:
            yield called
        finally:
            resume.set()


def saved_slot(tmp_path: Path) -> int | None:
    manifest = tmp_path / "run" / "hub" / "state.json"
    return json.loads(manifest.read_text())["state"]["slot"] if manifest.exists() else None


# ---- the event loop ------------------------------------------------------------------------------------------------


def test_no_event_loop_syncs_a_file_or_hashes_a_tensor(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = set()

    def watch(owner: Any, name: str) -> None:
        original = getattr(owner, name)

        def watched(*arguments: Any) -> Any:
            if not isinstance(arguments[-1], bytes):  # names and JSON
                calls.add((name, asyncio._get_running_loop() is not None))
            return original(*arguments)

        monkeypatch.setattr(owner, name, watched)

    watch(os, "fsync")
    watch(Checksum, "add")
    watch(xxhash, "xxh3_64_hexdigest")
    with serve("ahead") as hub, island_at(hub) as island:
        ahead = trained(island, 3)
    with serve() as hub, island_at(hub) as island:
        trained(island, 2)
    with serve() as hub, island_at(hub, 0, ahead) as island, island_at(hub, 1) as joiner:
        trained(island, 4)  # the hub adopts one fragment and keeps the others
        island.offer(4, steps=0)
        assert island.settle(4).status == "failed"
        joiner.join()
    assert calls == {("fsync", False), ("add", False), ("xxh3_64_hexdigest", False)}


def test_a_stalled_journal_delays_the_outcome_but_no_heartbeat(tmp_path: Path) -> None:
    with serving(tmp_path) as hub, island_at(hub) as island:
        island.join()
        with stalled(hub.store, "_append") as called:
            island.offer(0)
            assert called.wait(30)
            assert island.transport._session.heartbeat().member
            assert island.transport.result(0, 0.5) is None
        assert island.settle(0).status == "committed"


# ---- memory --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("disk_is_full", [False, True])
def test_a_joiner_reads_replaced_versions_from_disk(
    serve: Serve, versions: Callable[[], int], monkeypatch: pytest.MonkeyPatch, disk_is_full: bool
) -> None:
    if disk_is_full:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4 * SIZES[0]))
    with serve(disk=NO_BACKLOG) as hub, island_at(hub) as old, island_at(hub, 1) as new:
        trained(old, 4)
        hub._hub.run.log.clear()
        get = new.transport._connection.get

        def late_get(*arguments: Any) -> None:
            if old.state.slot < 8:
                old.run(8)
                until(lambda: versions() == len(SIZES) * (2 if disk_is_full else 1))
            get(*arguments)

        new.transport._connection.get = late_get
        (heal,) = new.join().heals
        assert new.state.describe() == old.state.describe()
        assert heal.bytes == STATE + 4 * old.outcomes[0].bytes_received


def test_a_state_that_an_island_uploads_waits_on_disk(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(None) as hub, island_at(hub) as island:
        ahead = trained(island, 3)
        island.run(6)
    moved, sent, copy = [], [], tensor_files.mapped_copy
    monkeypatch.setattr(tensor_files, "mapped_copy", lambda *what: (copy(*what), moved.append(1))[0])
    with serve(disk=NO_BACKLOG) as hub:
        with island_at(hub) as first:
            trained(first, 1)
        with island_at(hub, 0, ahead) as second:
            put = second.transport._connection.put

            def slow_put(*arguments: Any) -> None:
                sent.append(put(*arguments))
                until(lambda: len(moved) >= len(sent))

            second.transport._connection.put = slow_put
            second.join()
            second.transport._connection.put = put
            second.run(6)
    assert len(sent) == 4 and second.state.describe() == island.state.describe()


@pytest.mark.parametrize("files, slots", [(tensor_files.TensorFiles, 9), (ResultFiles, 5)])
def test_merges_wait_for_a_stalled_disk_once_the_backlog_is_full(
    tmp_path: Path, versions: Callable[[], int], files: type, slots: int
) -> None:
    with serving(tmp_path / "run" / "hub", disk=NO_BACKLOG) as hub, island_at(hub) as island:
        trained(island, 4)
        until(lambda: saved_slot(tmp_path) == 4 and not hub._hub.run.log.unwritten())
        with stalled(files, "write") as called:
            island.run(5)
            assert called.wait(30)
            island.run(slots)
            island.offer(slots)
            assert island.transport.result(slots, 0.5) is None
            assert versions() <= len(SIZES) + 1
        assert island.settle(slots).status == "committed"


# ---- saving by time, and the result log ------------------------------------------------------------------------------


def test_the_hub_saves_after_the_interval_or_when_half_the_log_is_unsaved(tmp_path: Path) -> None:
    with serving(tmp_path / "run" / "hub", disk=RARELY, log_size=0.15) as hub, island_at(hub) as island:
        trained(island, 2)
        until(lambda: saved_slot(tmp_path) == 0)
        hub._hub.run._saved_at -= RARELY.save_interval_s
        island.run(7)
        until(lambda: saved_slot(tmp_path) == 3)
        island.run(10)
        assert 4 < 0.15 * STATE / 2 / island.outcomes[0].bytes_received < 5
        until(lambda: saved_slot(tmp_path) == 8)


def test_a_crashed_hub_replays_its_log_as_far_as_it_is_intact(serve: Serve, tmp_path: Path) -> None:
    with serve(disk=RARELY) as hub, island_at(hub) as island:
        trained(island, 5)
        island.offer(5, steps=0)
        island.settle(5)
        before = island.state.describe()
        island.run(7)
        until(lambda: saved_slot(tmp_path) == 0 and not hub._hub.run.log.unwritten())
        last = next(reversed(hub._hub.run.log._entries))
        for name in ("intact", "flipped", "missing", "unconfirmed"):
            shutil.copytree(tmp_path / "run", tmp_path / name)
    (flipped,), (missing,) = ((tmp_path / name).rglob(f"{last}.bin") for name in ("flipped", "missing"))
    flipped.write_bytes(flipped.read_bytes()[::-1])
    missing.unlink()
    journal = tmp_path / "unconfirmed" / "hub" / "journal.jsonl"
    journal.write_bytes(journal.read_bytes()[:-9])
    for name in ("flipped", "missing", "unconfirmed"):
        with serve(name) as hub:
            assert hub._hub.run.state.describe() == before
    with serve("intact") as hub, island_at(hub) as new:
        hub._hub.run.log.clear()
        new.join()
    assert new.state.describe() == island.state.describe()
    assert all(tensor.equal(new.state.tensors()[name]) for name, tensor in island.state.tensors().items())


@pytest.mark.parametrize("deleted", [False, True])
def test_the_log_is_bounded_and_outlasts_a_restart(serve: Serve, tmp_path: Path, deleted: bool) -> None:
    with serve(log_size=0.01) as hub, island_at(hub) as old:
        behind = trained(old, 5)
        old.run(6)
    results = list(tmp_path.rglob("*.bin"))
    assert len(results) == len(SIZES)
    for path in results if deleted else ():
        path.unlink()
    with serve() as hub, island_at(hub, 1, behind) as new:
        (heal,) = new.join().heals
    assert new.state.describe() == old.state.describe()
    assert heal.bytes == (STATE // 4 if deleted else old.outcomes[0].bytes_received)
