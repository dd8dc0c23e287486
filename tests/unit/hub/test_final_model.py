"""The hub keeps a run's final state as a milestone, and `export` says when it takes an earlier one."""

import json
import shutil
from dataclasses import replace

import pytest

from tests.helpers.hub_requests import Clock, Talker, a_run, commit
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.storage.store import DiskPolicy, FileStore
from torchtitan_diloco.observe.summary.folder import save_hub_state
from torchtitan_diloco.observe.summary.model import HubState
from torchtitan_diloco.outer.budget import Budget
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.workflows.export.checkpoints import newest


def serve(folder, slots=None, interval=8):
    """Serve ``slots`` slots of a run of 14 steps, by default all. Return the hub's state."""
    policy = DiskPolicy(save_interval_s=3600.0, milestone_interval=interval)
    store = FileStore(folder, disk=policy)
    hub = Hub(Timeouts(), store, Clock(), disk=policy)
    if not hub.run.is_done:
        talkers = a_run(hub, **{"training.steps": 14})
        for slot in range(slots or hub.run.clock.slots):
            commit(hub, talkers, slot)
            store.wait_for_save()
    if slots:
        hub.finish()
    store.close()
    return hub.run.state.describe()


def exported(folder, step=None):
    return newest(folder, RunConfig(), None, step)


@pytest.mark.parametrize("interval", [0, 7, 8])
def test_a_finished_hub_exports_its_final_state_at_any_interval(tmp_path, interval):
    final = serve(tmp_path, interval=interval)
    assert exported(tmp_path).outer["outer"] == final and not exported(tmp_path).caveat


def test_a_restart_adds_the_final_milestone_that_an_earlier_hub_did_not_keep(tmp_path):
    final = serve(tmp_path)
    shutil.rmtree(tmp_path / "milestones/step-14")
    assert "is not the run's final model" in exported(tmp_path).caveat
    serve(tmp_path)
    assert exported(tmp_path).outer["outer"] == final


@pytest.mark.parametrize("leaves_before_the_end", [True, False])
def test_a_higher_budget_that_no_slot_adopts_leaves_with_its_island(tmp_path, leaves_before_the_end):
    policy = DiskPolicy(save_interval_s=3600.0)
    store = FileStore(tmp_path, disk=policy)
    hub = Hub(Timeouts(), store, Clock(), disk=policy)
    (talker,) = talkers = a_run(hub, 1, **{"training.tokens": 100, "semi_sync.num_islands": 1})
    header = talker.header
    talker.header = lambda slot: replace(header(slot), asked=Budget(100).request(talker.state.amendments))
    commit(hub, talkers, 0)
    agreed = lambda: replace(hub.run.clock, budget=Budget(100)).amended(hub.run.amendments)

    visitor = Talker(hub, 1)
    visitor.join(**{"training.tokens": 1000, "semi_sync.num_islands": 1})
    if leaves_before_the_end:
        hub.leave(visitor.member, "cancelled")
    while hub.run.state.slot < agreed().slots:
        hub.tick()
        commit(hub, talkers, hub.run.state.slot)
    if not leaves_before_the_end:
        hub.tick()
        assert not hub.run.is_done
        hub.leave(visitor.member, "cancelled")
        hub.tick()

    assert hub.run.is_done
    store.wait_for_save()
    store.close()
    assert exported(tmp_path).outer["outer"] == hub.run.state.describe()


def test_an_earlier_milestone_comes_with_the_name_of_the_newest(tmp_path):
    serve(tmp_path)
    for chosen in (exported(tmp_path, step=8), exported(tmp_path / "milestones/step-8")):
        assert "is not the run's final model: the milestone of step 14" in chosen.caveat


def test_a_stopped_hub_and_its_backup_know_of_work_after_the_last_milestone(tmp_path):
    serve(tmp_path, slots=5)
    assert "the hub has merged later work" in exported(tmp_path).caveat
    (tmp_path / "state.json").unlink()
    for last_slot in (3, 4):
        save_hub_state(tmp_path, HubState(0.0, last_slot))
        assert bool(exported(tmp_path).caveat) == (last_slot == 4)


def save(folder, step, state):
    """Write an island's checkpoint of ``state``, without its tensors."""
    checkpoint = folder / f"step-{step}"
    checkpoint.mkdir(parents=True)
    (checkpoint / "outer.json").write_text(json.dumps({"outer": state}))
    write_marker(checkpoint, CommitMarker(step=step, number=step, files={}, states=("outer",)))


def test_an_islands_milestone_comes_with_the_name_of_its_later_checkpoint(tmp_path):
    final = serve(tmp_path / "hub")
    folder = tmp_path / "island-0/checkpoint"
    milestone = shutil.copytree(tmp_path / "hub/milestones/step-8", folder / "milestones/step-8")
    save(folder, 8, exported(milestone).outer["outer"])
    assert not exported(milestone).caveat
    save(folder, 14, final)
    assert "checkpoint/step-14 is newer" in exported(milestone).caveat


def test_an_unreadable_island_does_not_stop_the_export_of_another(tmp_path):
    final = serve(tmp_path / "hub")
    for island in range(2):
        save(tmp_path / f"island-{island}/checkpoint", 14, final)
    unreadable = tmp_path / "island-1/checkpoint/step-14/outer.json"
    unreadable.unlink()
    unreadable.mkdir()  # permissions would not stop root
    assert newest(tmp_path, RunConfig(), 0, None).island == 0
