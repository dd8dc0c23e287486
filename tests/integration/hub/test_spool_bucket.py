"""A spool through an S3 server, with a mirror at each end."""

import hashlib
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from harness.hub_islands import HubIsland, together
from tests.helpers.bucket import bucket  # noqa: F401
from tests.helpers.hub_process import HubProcess
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport
from torchtitan_diloco.standalone import mirror
from torchtitan_diloco.standalone.mirror import OUTAGE_FILE

pytestmark = [pytest.mark.timeout(HANG_S), pytest.mark.real_processes]

COMMAND = (sys.executable, "-m", "torchtitan_diloco", "mirror", "--retries", "1")


@pytest.fixture
def once(bucket, tmp_path):  # noqa: F811
    """Runs one round at "hub" or "site", on the folder of that name."""

    def run(at: str, *more: str, remote: str = "", code: int = 0) -> str:
        words = ["--once", "--at", at, *more, remote or bucket.remote(), str(tmp_path / at)]
        done = subprocess.run([*COMMAND, *words], capture_output=True, text=True, timeout=HANG_S)
        assert done.returncode == code, done.stderr
        return done.stderr

    return run


@pytest.fixture
def server(bucket):  # noqa: F811
    return bucket


@contextmanager
def running(*words: str | Path, log: Path) -> Iterator[None]:
    with open(log, "ab") as file:
        process = subprocess.Popen([*COMMAND, "--every", "0.2", *map(str, words)], stderr=file)
    try:
        yield
    finally:
        process.terminate()
        process.wait()


def publish(folder: Path, content: bytes, suffix: str = "bin") -> Path:
    path = folder / "a%2Erun" / f"slot-1.0.a+1.7.{hashlib.sha256(content).hexdigest()}.{suffix}"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def contents(folder: Path) -> set[bytes]:
    return {path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.ci
def test_files_and_deletions_cross_both_ways_and_other_objects_are_left_alone(once, server, tmp_path):
    site, hub = tmp_path / "site", tmp_path / "hub"
    sent = [
        publish(site / "up", b"payload"),
        publish(site / "up", b"request", "json"),
        publish(hub / "down", b"result"),
    ]
    (sent[0].parent / ".unfinished.bin").write_text("temporary")
    (sent[0].parent / "link.bin").symlink_to(sent[0])
    server.stop()
    (server.objects / "site" / "up").mkdir(parents=True)
    (server.objects / "site" / "up" / "notes.txt").write_text("foreign")
    server.start()
    for at in ("site", "hub", "site"):
        once(at, "--bwlimit", "20m")
    assert (contents(hub / "up"), contents(site / "down")) == ({b"payload", b"request"}, {b"result"})
    for path in sent:
        path.unlink()
    for at in ("site", "hub", "site"):
        once(at)
    assert contents(hub / "up") == contents(site / "down") == set()
    assert contents(server.objects) == {b"foreign"}


@pytest.mark.parametrize("damage", [b"paylo", b"pAyload", None], ids=["truncated", "altered", "expired"])
def test_an_object_that_the_bucket_damaged_or_lost_is_uploaded_again(once, server, tmp_path, damage):
    sent = publish(tmp_path / "site" / "up", b"payload")
    once("site")
    (stored,) = server.objects.rglob(sent.name)
    server.stop()
    stored.unlink() if damage is None else stored.write_bytes(damage)
    server.start()
    once("hub")
    for path in (tmp_path / "hub").rglob(sent.name):
        path.unlink()  # as the hub's reader does
    once("site")
    once("hub")
    assert contents(tmp_path / "hub" / "up") == {b"payload"}


@pytest.mark.ci
def test_an_outage_deletes_nothing_and_names_its_cause(once, server, tmp_path):
    publish(tmp_path / "site" / "up", b"payload")
    once("site")
    once("hub")
    server.stop()
    assert "connection refused" in once("hub", code=1)
    assert "connection refused" in (tmp_path / "hub" / OUTAGE_FILE).read_text()
    assert contents(tmp_path / "hub" / "up") == {b"payload"}
    server.start()
    once("hub")
    assert not (tmp_path / "hub" / OUTAGE_FILE).exists()


@pytest.mark.parametrize("victim", ["server", "mirror"])
def test_a_broken_download_never_shows_in_the_spool_and_keeps_its_finished_files(
    once, server, tmp_path, victim
):
    payload, hub, log = os.urandom(32 << 20), tmp_path / "hub", tmp_path / "log"
    large, small = (publish(tmp_path / "site" / "up", content).name for content in (payload, b"small"))
    publish(tmp_path / "site" / "up", b"request", "json")
    once("site")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RCLONE_BUFFER_SIZE", "0")
        with running("--at", "hub", "--bwlimit", "2m", server.remote(), hub, log=log):
            has_small = lambda: [path.read_bytes() for path in hub.rglob(small)] == [b"small"]
            until(lambda: list(hub.rglob(f"{large}*")) and has_small(), "the download")
            inode = next(hub.rglob(small)).stat().st_ino
            os.link(next(hub.rglob(small)), tmp_path / "keeps the inode in use")
            if victim == "server":
                server.stop()
                until(lambda: "out of reach" in log.read_text())
                server.start()
    assert contents(hub / "up") <= {b"small"}
    once("hub")
    assert contents(hub / "up") == {payload, b"small", b"request"}
    assert next(hub.rglob(small)).stat().st_ino == inode and not list(hub.rglob("*.partial"))


def test_wrong_keys_and_an_unknown_remote_are_reported(once, monkeypatch):
    assert "rclone has no remote named 'stor'" in once("hub", remote="rclone:stor:spools/site", code=2)
    monkeypatch.setenv("RCLONE_CONFIG_STORE_ACCESS_KEY_ID", "a-wrong-key")
    monkeypatch.setenv("RCLONE_CONFIG_STORE_SECRET_ACCESS_KEY", "a-wrong-secret")
    said = once("hub", code=1)
    assert "403" in said and "a-wrong-secret" not in said


@pytest.mark.ci
def test_keys_need_no_right_to_create_a_bucket_and_the_check_leaves_nothing(once, server, tmp_path):
    server.stop()
    server.start("create")
    mirror.Rclone(server.remote(), tmp_path / "site", "site", "").check_access()
    assert contents(server.objects) == set()
    publish(tmp_path / "site" / "up", b"payload")
    once("site")
    once("hub")
    assert contents(tmp_path / "hub" / "up") == {b"payload"}


def test_keys_that_have_the_right_create_a_missing_bucket(once, server, tmp_path):
    publish(tmp_path / "site" / "up", b"payload")
    once("site", remote="rclone:store:new-bucket/site")
    assert contents(server.objects.with_name("new-bucket")) == {b"payload"}


@pytest.mark.ci
@pytest.mark.parametrize(
    "right, remedy",
    [
        ("list", "right to list"),
        ("write", "right to write"),
        ("read", "to read"),
        ("delete", "right to delete"),
    ],
)
def test_detach_names_the_missing_right_and_starts_nothing(server, tmp_path, right, remedy):
    server.stop()
    server.start(right)
    command = [sys.executable, "-S", mirror.__file__, "--detach", "--at=site", server.remote(), "site"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 2 and remedy in done.stderr and not (tmp_path / mirror.LOG_FILE).exists()


def test_a_mirror_in_the_foreground_logs_the_missing_right_and_keeps_running(server, tmp_path):
    server.stop()
    server.start("delete")
    log = tmp_path / "log"
    with running("--at", "site", server.remote(), tmp_path / "site", log=log):
        until(lambda: "right to delete" in log.read_text())
        publish(tmp_path / "site" / "up", b"payload")
        until(lambda: b"payload" in contents(server.objects))


class Quick(SpoolTransport):
    notes_s = 0.5


def mirrors_of(hub: HubProcess) -> list[psutil.Process]:
    return psutil.Process(hub._process.pid).children()


def test_a_run_survives_an_outage_and_the_deaths_of_the_mirror_and_the_hub(server, tmp_path):
    site, log = tmp_path / "site", tmp_path / "site.log"
    hub = HubProcess(tmp_path, heartbeat_timeout_s=60.0)
    with open(tmp_path / "run.toml", "a") as file:
        file.write(f'[[hub.mirrors]]\nremote = "{server.remote()}"\nevery_s = 0.2\n')
    hub.start()
    spool = TransportConfig(kind="spool", dir=str(site))
    islands = [
        HubIsland(0, [hub.url], islands=2),
        HubIsland(1, [], islands=2, transport_config=spool, transport_class=Quick),
    ]

    def train(slots: int, *beside) -> None:
        together([*(lambda island=island: island.run(slots) for island in islands), *beside])

    def end_the_outage() -> None:
        until(lambda: "out of reach" in log.read_text() and "out of reach" in hub.log.read_text())
        assert islands[1].state.slot == 2
        server.start()

    try:
        with running("--at", "site", server.remote(), site, log=log):
            together([island.join for island in islands])
            train(2)
            server.stop()
            train(3, end_the_outage)
            mirrors_of(hub)[0].kill()
            train(4)
            (orphan,) = mirrors_of(hub)
            hub.kill()
            until(lambda: not orphan.is_running() or orphan.status() == psutil.STATUS_ZOMBIE)
            hub.start()
            train(6)
            (last,) = mirrors_of(hub)
            for island in islands:
                island.transport.leave("done")
        assert hub.terminate() == 0 and not last.is_running()
    finally:
        hub.kill()
    assert islands[0].state.lineage == islands[1].state.lineage
    assert [outcome.participants for outcome in islands[1].outcomes[:4]] == 4 * [(0, 1)]
    assert islands[1].outcomes[-1].participants == (0, 1)
    assert log.read_text().count("out of reach") == log.read_text().count("is back") == 1
    assert "starting it again" in hub.log.read_text()
    assert not list(tmp_path.rglob("refused/*"))
