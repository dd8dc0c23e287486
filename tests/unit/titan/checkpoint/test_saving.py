"""Saves are durable before they are reported, share unchanged files and bound their disk use."""

import errno
import os
import re
import signal
import threading
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from harness.events import events
from tests.helpers.checkpointed_island import steps_trained, train
from tests.helpers.disks import fill, make, small_disk
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.store.commit_marker import (
    CommitMarker,
    checkpoints,
    hashed,
    last_checkpoint,
    write_marker,
)
from torchtitan_diloco.store.disk_space import space_shortage
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.titan.checkpoint import saving as saving_module
from torchtitan_diloco.titan.checkpoint.saving import Ranks, Save, Saving
from torchtitan_diloco.trainer import DiLoCoTrainer

# ---- a disk that refuses ---------------------------------------------------------------------------------------------


def at_steps(monkeypatch: pytest.MonkeyPatch, do: dict[int, Any], between_saves: bool = False) -> None:
    """Call what ``do`` has for a step, once that is trained and before it is saved.

    between_saves: once the save before has ended, too, which would otherwise still write.
    """
    train_step = DiLoCoTrainer.train_step

    def then(self: DiLoCoTrainer, data: Any) -> None:
        train_step(self, data)
        if self.step in do:
            if between_saves:
                self.checkpointer.maybe_wait_for_saving()
            do[self.step]()

    monkeypatch.setattr(DiLoCoTrainer, "train_step", then)


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["disabled", "async"])
def test_a_full_disk_costs_the_checkpoints_it_refuses_and_nothing_else(
    mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with small_disk(tmp_path / "island", 16 << 20) as island:
        ballast = island / "ballast"
        at_steps(monkeypatch, {7: lambda: fill(ballast), 14: ballast.unlink}, between_saves=True)
        train(island, 18, async_mode=mode)
        assert steps_trained(island) == list(range(1, 19)), "not a line of the trace is lost either"
        assert [event["step"] for event in events(island, "checkpoint")] == [4, 16, 18]
        errors = events(island, "error")
        assert [error["kind"] for error in errors] == ["checkpoint"] * 2
        for step, error in zip((8, 12), errors, strict=True):  # told each time
            assert error["message"].startswith(
                f"step {step} is not saved: checkpoint.folder: cannot write {island}/checkpoint/step-{step}: "
                "the disk is full; free some space"
            )
        assert sorted(path.name for path in (island / "checkpoint").iterdir()) == [
            "milestones",
            "step-16",
            "step-18",
            "step-4",
        ]


def test_so_does_a_read_only_one_which_is_reported_each_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with small_disk(tmp_path / "checkpoint", 16 << 20) as folder:
        at_steps(monkeypatch, {3: lambda: make(folder, "ro"), 9: lambda: make(folder, "rw")})
        train(tmp_path, 10, interval=2)
        assert steps_trained(tmp_path) == list(range(1, 11))
        assert [event["step"] for event in events(tmp_path, "checkpoint")] == [2, 10]
        told = [event["message"] for event in events(tmp_path, "error")]
        assert told == [
            f"step {step} is not saved: checkpoint.folder: cannot write {folder}/step-{step}: read-only file system; make "
            "it writable, or set checkpoint.folder to another folder"
            for step in (4, 6, 8)
        ]


def test_the_last_checkpoint_is_not_done_without(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with small_disk(tmp_path / "checkpoint", 16 << 20) as folder:
        at_steps(monkeypatch, {5: lambda: make(folder, "ro")})
        with pytest.raises(OSError, match="Read-only file system"):
            train(tmp_path, 6)
        assert [one.path.name for one in checkpoints(folder)] == ["step-4"]
        assert events(tmp_path, "end") == []


def scarce(ballast: Path) -> None:
    """Leave less than a checkpoint, and more than the pages by which one may be longer than another."""
    fill(ballast)
    os.truncate(ballast, ballast.stat().st_size - (64 << 10))


def stop() -> None:
    os.kill(os.getpid(), signal.SIGTERM)


@pytest.mark.sample(2)
@pytest.mark.ci
@pytest.mark.parametrize(
    "steps, do, saved",
    [(20, {}, [4, 8, 16, 20]), (12, {}, [4, 8, 12]), (20, {10: stop}, [4, 8, 10])],
    ids=["the next one", "the last one", "that of a stop"],
)
def test_a_disk_that_has_no_space_for_one_more_gives_up_its_oldest(
    steps: int, do: dict[int, Any], saved: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with small_disk(tmp_path / "checkpoint", 16 << 20) as folder:
        at_steps(monkeypatch, {9: lambda: scarce(folder / "ballast"), **do})
        train(tmp_path, steps, keep_latest_k=2)
        assert [event["step"] for event in events(tmp_path, "checkpoint")] == saved
        assert [one.seal.step for one in checkpoints(folder) if one.seal] == saved[:-2:-1]
        refused, given_up = (event["message"] for event in events(tmp_path, "error"))
        assert "the disk is full" in refused
        assert (
            "is deleted to fit the next one, and the number kept is 1 from now on; free some space"
            in given_up
        )


@pytest.mark.parametrize(
    "keep, left", [(2, ["17/step-100"]), (0, ["17/step-100", "17/step-20", "9/step-500"])]
)
def test_a_full_disk_gives_up_discarded_checkpoints_before_surviving_ones(
    tmp_path: Path, keep: int, left: list[str]
) -> None:
    for name in ("9/step-500", "17/step-20", "17/step-100"):
        (tmp_path / "discarded" / name).mkdir(parents=True)
    discarded = lambda: sorted(f"{path.parent.name}/{path.name}" for path in tmp_path.glob("discarded/*/*"))
    surviving = lambda: [one.path.name for one in checkpoints(tmp_path)]
    save, full = saver(tmp_path, keep, []), OSError(errno.ENOSPC, "full")
    save(1)
    save(2)
    save(3, error=full)
    assert (discarded(), surviving()) == (left, ["step-2", "step-1"])
    save(4, error=full)
    assert (discarded(), surviving()) == ([] if keep else left, ["step-2", "step-1"])
    save(5, error=full)
    assert surviving() == (["step-2"] if keep else ["step-2", "step-1"])


def test_a_stop_that_saves_nothing_reports_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with small_disk(tmp_path / "checkpoint", 16 << 20) as folder:
        at_steps(monkeypatch, {5: lambda: fill(folder / "ballast"), 6: stop})
        train(tmp_path, 8)
        state = read_state(tmp_path)
        assert state is not None and state.state == "resume"
        why = f"SIGTERM; step 6 is not saved: checkpoint.folder: cannot write {folder}/step-6: the disk is full; free "
        assert state.reason.startswith(why)


def test_a_full_run_folder_costs_no_checkpoint_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with small_disk(tmp_path / "island", 1 << 20) as island:
        (tmp_path / "roomy").mkdir()
        (island / "checkpoint").symlink_to(tmp_path / "roomy")
        at_steps(monkeypatch, {5: lambda: fill(island / "ballast"), 6: stop})
        train(island, 8)
        assert last_checkpoint(tmp_path / "roomy") == 6
        state = read_state(island)
        assert state is not None and state.state == "running", "what was there stays whole"
        assert (
            caplog.text.count(f"job.dump_folder: cannot write {island}/state.json: the disk is full; free")
            == 1
        )


def test_disk_space_is_checked_at_startup(tmp_path: Path) -> None:
    assert space_shortage(tmp_path, 10**9, keep=3, free=4 * 10**9) == ""
    assert space_shortage(tmp_path, 10**9, keep=3, free=4 * 10**9 - 1) == (
        "checkpoint.folder: 4 checkpoints of about 1 GB (checkpoint.keep_latest_k = 3, and one being written) take 4 "
        f"GB, but there are 4 GB free for {tmp_path}, besides the 0 bytes in its checkpoints; free some space, or "
        "keep fewer checkpoints"
    )
    (tmp_path / "step-1").mkdir()
    write_marker(tmp_path / "step-1", CommitMarker(step=1, number=1, files={"a": (2 * 10**9, "")}, states=()))
    assert "4 checkpoints of about 2 GB" in space_shortage(tmp_path, 10**9, keep=3, free=5 * 10**9)
    assert space_shortage(tmp_path, 10**9, keep=3, free=6 * 10**9) == "", (
        "those that are there are held already"
    )


# ---- in the background -----------------------------------------------------------------------------------------------


@pytest.mark.ci
def test_an_async_save_is_durable_when_it_is_reported_and_a_slow_one_is_reported_with_its_rank(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    reported, seen = threading.Event(), []

    def slow(path: Path) -> tuple[int, str]:
        with open(path, "rb"):
            assert reported.wait(HANG_S)
        return hashed(path)

    def look() -> None:
        while "still writes" not in caplog.text:
            threading.Event().wait(0.01)
        seen.append(
            (events(tmp_path, "checkpoint"), [path.name for path in (tmp_path / "checkpoint").iterdir()])
        )
        reported.set()

    monkeypatch.setattr(saving_module, "hashed", slow)
    at_steps(monkeypatch, {7: look})
    train(tmp_path, 9, interval=5, async_mode="async", slow_save_s=0.05)
    assert seen == [([], ["unfinished-step-5"])], "training went on meanwhile"
    first = events(tmp_path, "checkpoint")[0]
    assert first["step"] == 5 and first["durable"] and first["bytes"] > 100_000
    late = r"step 5 is not on the disk after \d+ s"  # how many is the machine's affair
    assert re.search(f"{late}: rank 0 on ", caplog.text)
    assert re.match(f"{late}; ", events(tmp_path, "error")[0]["message"])


# ---- what is shared, and what goes -----------------------------------------------------------------------------------


def test_tensors_that_have_not_changed_are_written_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts, tensors = OuterParts(), {"anchor.0": torch.ones(64), "anchor.1": torch.ones(64)}

    def save(step: int, parts: OuterParts = parts) -> Path:
        state = {"slot": step}, dict(tensors)
        parts.are_in(tmp_path / f"{step}", state, parts.write(tmp_path / f"{step}", state))
        return tmp_path / f"{step}"

    def shared(a: Path, b: Path) -> list[bool]:
        return [
            os.path.samefile(a / f"anchor.{i}.safetensors", b / f"anchor.{i}.safetensors") for i in (0, 1)
        ]

    first = save(1)
    tensors["anchor.1"] = torch.ones(64) * 2
    second = save(2)
    assert shared(first, second) == [True, False]
    # An island that was started again shares them too.
    later = OuterParts()
    state = later.read(second)
    assert state is not None and torch.equal(state[1]["anchor.1"], tensors["anchor.1"])
    tensors |= state[1]
    assert shared(second, save(3, later)) == [True, True]
    with monkeypatch.context() as patch:  # a file system without hard links
        patch.setattr(
            os, "link", lambda *_: (_ for _ in ()).throw(PermissionError(1, "Operation not permitted"))
        )
        fourth = save(4, later)
    assert shared(second, fourth) == [False, False]
    for folder in (first, second, fourth):
        assert OuterParts().read(folder) is not None


def saver(folder: Path, keep: int, deleted: list[str]) -> Any:
    saving = Saving(
        Ranks(),
        OuterParts(),
        keep=keep,
        slow_s=60,
        delete=lambda path: deleted.append(path.name),
        event=lambda *_, **__: None,
    )

    def save(
        step: int, states: tuple[str, ...] = ("model", "optimizer"), error: OSError | None = None
    ) -> None:
        one = Save(
            step=step, target=folder / f"step-{step}", state=({}, {}), states=states, readers=1, asked={}, last=False
        )  # fmt: skip
        saving.begin(one)
        one.folder.mkdir()
        (one.folder / "__0_0.distcp").write_text(f"{step}")
        written: Future[None] = Future()
        written.set_exception(error) if error else written.set_result(None)
        saving.finish(one, written)

    return save


def test_pruning_goes_by_what_is_complete_and_names_what_was_not(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "step-90").mkdir()  # of an earlier start
    deleted: list[str] = []
    save = saver(tmp_path, 2, deleted)
    save(10)
    save(20)
    assert deleted == ["deleted-step-90"] and "step-90 is deleted: it was not complete" in caplog.text
    save(15)  # an island that went back
    assert deleted[1:] == ["deleted-step-10"]
    assert [one.path.name for one in checkpoints(tmp_path)] == ["step-15", "step-20"]


def test_pruning_keeps_the_last_from_which_one_can_resume(tmp_path: Path) -> None:
    deleted: list[str] = []
    save = saver(tmp_path, 2, deleted)
    save(10)
    for step in (20, 30, 40):
        save(step, states=("model",))
    assert [one.path.name for one in checkpoints(tmp_path)] == ["step-40", "step-30", "step-10"]


@pytest.mark.parametrize("rank", [0, 1])
def test_all_ranks_wait_until_rank_0_has_removed_an_interrupted_save(tmp_path: Path, rank: int) -> None:
    save = Save(
        step=1, target=tmp_path / "step-1", state=({}, {}), states=(), readers=1, asked={}, last=False
    )
    save.folder.mkdir()
    at_broadcast = []
    ranks = SimpleNamespace(rank=rank, tell=lambda _: at_broadcast.append(save.folder.exists()))
    Saving(ranks, OuterParts(), keep=1, slow_s=60, delete=print, event=print).begin(save)
    save.over.set()
    assert at_broadcast == [rank != 0]
