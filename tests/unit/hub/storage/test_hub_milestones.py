"""The hub keeps milestones whatever its save interval, and reads them back."""

import errno
import shutil
import threading

import pytest
import torch

from tests.helpers.hub_requests import Clock, a_run, commit
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.storage import tensor_files
from torchtitan_diloco.hub.storage.store import DiskPolicy, FileStore, Snapshot
from torchtitan_diloco.outer.history.rollback import rollbacks_of, rolled_back
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.outer_state import OuterParts


def start(folder, **disk):
    """Each slot is two steps."""
    policy = DiskPolicy(milestone_interval=4, **disk)
    store = FileStore(folder, 100, disk=policy)
    hub = Hub(Timeouts(), store, Clock(), disk=policy)
    return store, hub, a_run(hub)


@pytest.mark.parametrize("save_interval_s", [0, 3600])
def test_a_milestone_is_saved_between_saves_and_outlives_the_state(tmp_path, save_interval_s):
    store, hub, talkers = start(tmp_path, save_interval_s=save_interval_s)
    for slot in range(2):
        commit(hub, talkers, slot)
    store.close()
    expected, (kept,) = talkers[0].state.copy(), store.milestones()
    assert (kept.step, kept.outer) == (4, expected.describe())
    assert (kept.path / "anchor.0.safetensors").stat().st_nlink == 2

    store, hub, talkers = start(tmp_path, save_interval_s=save_interval_s)
    for slot in (2, 3):
        commit(hub, talkers, slot)
    store.close()
    assert [one.step for one in store.milestones()] == [4, 8]
    for tensors in (store.read_milestone(kept).state.tensors(), OuterParts().read(kept.path)[1]):
        assert tensors.keys() == expected.tensors().keys()
        assert all(torch.equal(tensors[name], tensor) for name, tensor in expected.tensors().items())
    (kept.path / "momentum.1.safetensors").write_bytes(b"short")
    with pytest.raises(UserError, match=r"momentum\.1\.safetensors is damaged.*choose another"):
        store.read_milestone(kept)


@pytest.mark.parametrize("is_old", [False, True])
def test_the_final_milestone_outlives_a_longer_run(tmp_path, is_old):
    def restart():
        policy = DiskPolicy(milestone_interval=4, milestones_kept=2)
        store = FileStore(tmp_path, disk=policy)
        hub = Hub(Timeouts(), store, Clock(), disk=policy)
        store.wait_for_save()
        return store, hub

    def train(hub, steps):
        talkers = a_run(hub, amend=True, **{"training.steps": steps})
        while not hub.run.is_done:
            commit(hub, talkers, hub.run.state.slot)
            hub.run.store.wait_for_save()

    store, hub = restart()
    train(hub, 8)
    store.close()
    final = store.milestones()[-1]
    if is_old:  # releases before 1.0 did not mark it
        (final.path / StepPaths.final).unlink()
    store, hub = restart()
    train(hub, 60)
    store.close()
    found = store.milestones()
    assert [one.step for one in found if (one.path / StepPaths.final).exists()] == [8, 60]
    assert len(found) == 4 and found[0].outer == final.outer


def test_a_hub_that_has_only_its_milestones_says_so_and_keeps_those_made_after_a_rollback(tmp_path, caplog):
    store, hub, talkers = start(tmp_path / "first")
    for slot in range(4):
        commit(hub, talkers, slot)
    store.close()
    assert "lost its state" not in caplog.text
    state = talkers[0].state  # at step 8 of a history that went back to step 4
    state.rollbacks = rollbacks_of(rolled_back(state.describe(), 4, ()))

    def upload(folder, step):
        store = FileStore(folder, disk=DiskPolicy(milestone_interval=4))
        assert store.load() is None
        store.save(Snapshot(hub.run.spec, state, step=step))
        store.close()
        return [one.step for one in store.milestones()]

    assert upload(tmp_path / "second", 8) == [8] and "at slot 4, with no earlier milestone" in caplog.text
    shutil.copytree(tmp_path / "second" / "milestones", tmp_path / "restored" / "milestones")
    assert upload(tmp_path / "restored", 12) == [8, 12]
    assert "state.json is missing" in caplog.text and "at slot 4, with the milestones" in caplog.text


def test_slots_go_on_while_a_milestone_is_written_and_the_next_is_not_skipped(tmp_path, monkeypatch):
    hashed, entered, released = tensor_files.hashed, threading.Event(), threading.Event()
    monkeypatch.setattr(
        tensor_files, "hashed", lambda path: entered.set() or (released.wait(HANG_S) and hashed(path))
    )
    store, hub, talkers = start(tmp_path)
    for slot in range(7):
        commit(hub, talkers, slot)
        assert slot == 0 or entered.wait(HANG_S)
    assert store.milestones() == []
    released.set()
    store.close()
    assert [one.step for one in store.milestones()] == [4, 12]


def test_a_refused_milestone_is_reported_and_does_not_stop_the_hub(tmp_path, monkeypatch):
    def refuse(source, target):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(tensor_files, "link_or_copy", refuse)
    store, hub, talkers = start(tmp_path)
    for slot in range(2):
        commit(hub, talkers, slot)
    store.close()
    assert "milestone of step 4 is not saved" in store.failures()["milestone"] and store.milestones() == []


def test_the_first_state_past_each_multiple_of_the_tokens_is_kept_through_restarts_and_pruning(tmp_path):
    tokens = []
    for _ in range(2):
        store, hub, talkers = start(tmp_path, save_interval_s=3600, milestones_kept=2, milestone_tokens=90)
        for _ in range(7):
            commit(hub, talkers, hub.run.state.slot)
            store.wait_for_save()
            tokens.append(hub.run.state.merged_tokens)
        store.close()
    marks = range(90, tokens[-1] + 1, 90)
    kept = [(one.marks.start, one.tokens) for one in store.milestones() if one.marks]
    assert len(kept) > 2 and kept == [
        (mark, next(count for count in tokens if count >= mark)) for mark in marks
    ]
