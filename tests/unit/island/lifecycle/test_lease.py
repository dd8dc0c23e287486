"""The lease allows one incarnation at a time: rejection, takeover and loss."""

import errno
import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.lifecycle.lease import OVER, Lease, LeaseHeld
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util import files

NEVER = 60.0


def never(reason: str) -> None:
    raise AssertionError(reason)


def stay() -> None:
    raise AssertionError("asked to leave")


def lease(
    folder: Path,
    name: str,
    lost: Callable[[str], None] = never,
    stale_s: float = NEVER,
    leave: Callable[[], None] = stay,
    save_s: float = NEVER,
) -> Lease:
    return Lease(folder, 3, name, lost, leave, beat_s=0.05, stale_s=stale_s, save_s=save_s)


def holder(folder: Path) -> dict[str, object]:
    return dict(json.loads((folder / IslandPaths.lease).read_bytes()))


def elsewhere(folder: Path, **changes: object) -> None:
    """The last thing that a start on another machine wrote."""
    with_job = {
        "incarnation": "theirs",
        "host": "node7",
        "pid": 41,
        "place": "another machine",
        "born": "1",
        "folder": "1:1",
    }
    whole = {**with_job, "job": "815", "since": 1.7e9, "beats": 0, **changes}
    unfinished = folder / f"{IslandPaths.lease}.theirs"
    unfinished.write_text(json.dumps(whole))
    unfinished.replace(folder / IslandPaths.lease)


def test_a_released_lease_is_removed_and_can_be_acquired_immediately(
    tmp_path: Path,
) -> None:
    for name in ("first", "second"):
        mine = lease(tmp_path / "island-3", name)
        mine.take(never)
        assert holder(tmp_path / "island-3")["incarnation"] == name
        mine.release()
        mine.release()
        assert list((tmp_path / "island-3").iterdir()) == []


def test_a_second_copy_on_this_machine_is_refused_and_writes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "77")
    monkeypatch.setenv("SLURM_CLUSTER_NAME", "leonardo")
    first = lease(tmp_path, "first")
    first.take(never)
    sentence = r"^island\.id: island 3 in \S+ is held by process \d+ on \S+, Slurm job 77 of leonardo, since 20\S+ \S+ UTC"
    with pytest.raises(LeaseHeld, match=f"{sentence}.* DILOCO_ISLAND$"):
        lease(tmp_path, "second").take(never)
    assert holder(tmp_path)["incarnation"] == "first" and len(list(tmp_path.iterdir())) == 1
    first.release()


def test_a_remote_duplicate_is_rejected_at_the_holders_next_heartbeat(
    tmp_path: Path,
) -> None:
    elsewhere(tmp_path)
    said: list[str] = []

    def beat_during_the_wait(message: str) -> None:
        said.append(message)
        elsewhere(tmp_path, beats=1)

    with pytest.raises(LeaseHeld, match=r"process 41 on node7, Slurm job 815, since 2023-11-14 22:13:20 UTC"):
        lease(tmp_path, "mine", stale_s=20.0).take(beat_during_the_wait)
    assert len(said) == 1 and "waiting at most 20 s" in said[0] and "node7" in said[0]
    assert holder(tmp_path)["incarnation"] == "theirs"


THEIRS = "process 41 on node7, Slurm job 815, since 2023-11-14 22:13:20 UTC"
NOBODY = "an unknown process, since lease.json cannot be read"


@pytest.mark.parametrize(
    "change, who",
    [
        (lambda folder: None, THEIRS),
        (lambda folder: (folder / IslandPaths.lease).write_text('{"incarnation": "th'), NOBODY),
        (lambda folder: elsewhere(folder, since="yesterday"), NOBODY),
        (lambda folder: elsewhere(folder, since=1e300), NOBODY),
    ],
    ids=["whole", "torn", "no time", "no such time"],
)
def test_a_stale_lease_is_taken_over(tmp_path: Path, change: Callable[[Path], object], who: str) -> None:
    elsewhere(tmp_path)
    change(tmp_path)
    said: list[str] = []
    mine = lease(tmp_path, "mine", stale_s=0.3)
    began = time.monotonic()
    mine.take(said.append)
    assert time.monotonic() - began >= 0.3
    assert said == [
        f"island 3 was held by {who}, and has not been released; waiting at most 0.3 s for a heartbeat"
    ]
    assert holder(tmp_path)["incarnation"] == "mine"
    mine.release()


def test_a_late_heartbeat_does_not_undo_a_takeover(tmp_path: Path) -> None:
    elsewhere(tmp_path)
    mine = lease(tmp_path, "mine", stale_s=0.1)
    mine.take(lambda words: None)
    elsewhere(tmp_path, beats=1)
    end = time.monotonic() + HANG_S
    while holder(tmp_path)["incarnation"] != "mine":
        assert time.monotonic() < end
        time.sleep(0.01)
    mine.release()


def test_a_zombie_holds_nothing(tmp_path: Path) -> None:
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    mine = lease(tmp_path, "mine")
    mine.take(never)
    mine.release()
    assert child.stdin is not None
    born = Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].split()[19]
    theirs = {**asdict(mine._mine), "incarnation": "theirs", "pid": child.pid, "born": born}
    (tmp_path / IslandPaths.lease).write_text(json.dumps(theirs))
    with pytest.raises(LeaseHeld):
        lease(tmp_path, "second").take(never)
    child.kill()
    end = time.monotonic() + HANG_S
    while Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z":
        assert time.monotonic() < end
        time.sleep(0.01)
    last = lease(tmp_path, "third")
    last.take(never)
    last.release()
    child.wait()
    child.stdin.close()


def test_the_copy_of_a_folder_is_held_by_nobody(tmp_path: Path) -> None:
    mine = lease(tmp_path / "a", "mine")
    mine.take(never)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    copy = lease(tmp_path / "b", "copy")
    copy.take(never)
    copy.release()
    mine.release()


def test_a_lease_that_cannot_be_read_for_a_moment_is_not_lost(tmp_path: Path) -> None:
    lost: list[str] = []
    mine = lease(tmp_path, "mine", lost.append)
    mine.take(never)
    kept = (tmp_path / IslandPaths.lease).read_bytes()
    (tmp_path / IslandPaths.lease).rename(tmp_path / "kept")
    (tmp_path / IslandPaths.lease).mkdir()  # reading it fails
    time.sleep(0.3)
    (tmp_path / IslandPaths.lease).rmdir()
    (tmp_path / IslandPaths.lease).write_bytes(kept)
    time.sleep(0.3)
    assert lost == []
    (tmp_path / "kept").unlink()
    mine.release()


def test_a_folder_that_cannot_be_written_is_refused_by_its_setting(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(
        UserError, match=r"^job\.dump_folder: cannot write \S+: not a directory; make it writable, or set"
    ):
        lease(tmp_path / "file" / "island-3", "mine").take(never)


@pytest.mark.parametrize("reused", [False, True], ids=["dead", "its pid is another's"])
def test_after_a_crash_on_this_machine_nobody_waits(tmp_path: Path, reused: bool) -> None:
    code = (
        "import os, sys; from pathlib import Path; from torchtitan_diloco.island.lifecycle.lease import Lease\n"
        "Lease(Path(sys.argv[1]), 3, 'crashed', print, print).take(print); os._exit(1)"
    )
    subprocess.run([sys.executable, "-c", code, str(tmp_path)], check=False, timeout=HANG_S)
    left = holder(tmp_path)
    assert left["incarnation"] == "crashed" and left["born"]
    if reused:
        (tmp_path / IslandPaths.lease).write_text(json.dumps({**left, "pid": 1}))
    mine = lease(tmp_path, "mine")
    mine.take(never)
    assert holder(tmp_path)["incarnation"] == "mine"
    mine.release()


def test_the_holder_sends_heartbeats_and_exits_after_a_takeover(tmp_path: Path) -> None:
    """As after a freeze: it has to stop before it writes into a folder that is another's now."""
    lost: list[str] = []
    over = threading.Event()
    mine = lease(tmp_path, "mine", lambda reason: (lost.append(reason), over.set())[0])  # type: ignore[func-returns-value]
    mine.take(never)
    end = time.monotonic() + HANG_S
    while int(str(holder(tmp_path)["beats"])) < 3:
        assert time.monotonic() < end
        time.sleep(0.01)
    elsewhere(tmp_path)
    assert over.wait(HANG_S)
    mine.release()
    time.sleep(0.2)
    assert holder(tmp_path)["incarnation"] == "theirs"
    assert len(lost) == 1 and "was taken over by process 41 on node7, Slurm job 815" in lost[0]


def test_a_holder_that_outlives_its_job_drains_before_the_takeover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Slurm may end a job on a node that it has lost, and start the next one elsewhere."""
    asked = threading.Event()
    first = lease(tmp_path, "first", leave=asked.set)
    first.take(never)
    monkeypatch.setenv(OVER, "first")
    said: list[str] = []
    second = lease(tmp_path, "second")
    taking = threading.Thread(target=second.take, args=(said.append,))
    taking.start()
    assert asked.wait(HANG_S) and holder(tmp_path)["incarnation"] == "first"  # which saves now
    first.release()
    taking.join(HANG_S)
    assert holder(tmp_path)["incarnation"] == "second" and len(list(tmp_path.iterdir())) == 1
    assert (
        len(said) == 1
        and "is still running although Slurm has ended that job; waiting at most 60 s" in said[0]
    )
    second.release()


def test_who_lives_on_and_cannot_leave_ends_when_the_island_is_taken_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As where the other nodes of its job are gone, and it waits for them."""
    lost, over = [], threading.Event()
    first = lease(tmp_path, "first", lambda reason: (lost.append(reason), over.set())[0], leave=lambda: None)  # type: ignore[func-returns-value]
    first.take(never)
    monkeypatch.setenv(OVER, "first")
    second = lease(tmp_path, "second", save_s=0.3)
    second.take(lambda words: None)
    assert over.wait(HANG_S) and "was taken over by" in lost[0]
    assert holder(tmp_path)["incarnation"] == "second"
    second.release()


def test_a_heartbeat_written_despite_an_io_error_keeps_the_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mine, complaints = lease(tmp_path, "mine"), threading.Semaphore(0)
    mine.take(never)

    def complain(folder: Path) -> None:
        complaints.release()
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(files, "sync", complain)
    for _ in range(3):
        assert complaints.acquire(timeout=HANG_S)
    mine.release()
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_is_taken_away_gets_its_lease_back(tmp_path: Path) -> None:
    mine = lease(tmp_path, "mine")
    mine.take(never)
    (tmp_path / IslandPaths.lease).unlink()
    end = time.monotonic() + HANG_S
    while not (tmp_path / IslandPaths.lease).exists():
        assert time.monotonic() < end
        time.sleep(0.01)
    mine.release()
