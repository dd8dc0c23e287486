"""`torchtitan-diloco rollback` on a run folder."""

import json
import os
from functools import partial

import pytest

from tests.unit.outer.test_rollback_ranking import after
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.hub_commands import RollbackTarget
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.outer.history.amendments import LR_SCALE
from torchtitan_diloco.outer.history.in_effect import new_request_id
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.semi_sync.entry.histories import RollbackRequests
from torchtitan_diloco.store.amendment_requests import ask, asked, note_offered, withdraw_undone
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.store.rollbacks import (
    News,
    discard,
    newest_request,
    request_for_load_step,
    snapshots,
    store_news,
)
from torchtitan_diloco.workflows.export.checkpoints import newest


def train(run, island, slots, every=4, method="diloco"):
    """Write the files of an island that has saved after each slot. The run syncs every 4 steps."""
    trace = Trace(run / f"island-{island}", island, "job")
    trace.event("start", method=method)
    for slot in range(1, slots + 1):
        state, trace.step = after(slot), slot * every
        folder = trace.folder / "checkpoint" / f"step-{trace.step}"
        files = OuterParts().write(
            folder, ({"outer": state.describe(), "own": {"sync_every": [every, 4]}}, state.tensors())
        )
        write_marker(
            folder, CommitMarker(step=trace.step, number=slot, files=files, states=("optimizer", "outer"))
        )
        trace.event("inner", loss=10.0 - slot, tokens=25)
        trace.event("validation", loss=10.0 - slot)
        trace.event("budget", tokens=400, merged=100 * slot)
    trace.close()


@pytest.fixture
def run(tmp_path):
    train(tmp_path, 0, 4)
    train(tmp_path, 1, 2, every=8)
    return tmp_path


def rollback(*arguments):
    return dispatch(["rollback", *map(str, arguments)])


def listed(run, capsys):
    capsys.readouterr()
    assert rollback(run, "--list") == 0
    heading, *lines = (" ".join(line.split()) for line in capsys.readouterr().out.splitlines())
    assert not lines or heading == "step next slot merged tokens held-out loss kept as"
    return lines


def test_the_list_counts_the_runs_steps_and_drops_the_discarded_ones(run, capsys):
    assert [line.split()[0] for line in listed(run, capsys)] == ["4", "4", "8", "8", "12", "16"]
    assert rollback(run, "--step", 4) == 0
    *targets, last = listed(run, capsys)
    assert targets == ["4 1 100 9.0000 checkpoint of island 0", "4 1 100 9.0000 checkpoint of island 1"]
    assert last.startswith("rolled back to step 4 on ")
    assert rollback(run, "--step", 8) == 2 and "can return to steps 4" in capsys.readouterr().err


def test_status_and_export_describe_the_surviving_history_before_any_island_follows(run):
    assert read_folders(run).summaries()[0].budget == (400, 400)
    assert rollback(run, "--step", 8) == 0 and has_pending_request(run / "island-0")
    summary = read_folders(run).summaries()[0]
    assert (summary.totals.step, summary.loss, summary.held_out.last().step) == (8, 8.0, 8)
    assert summary.budget is None  # these states record no budget
    assert newest(run, RunConfig(), None, None).outer["outer"]["slot"] == 2


def test_it_withdraws_only_the_requests_that_the_run_has_seen(run):
    seen, waiting = new_request_id(), new_request_id()
    for island in run.glob("island-*"):
        for name in (seen, waiting):
            ask(island, name, {LR_SCALE: 5})
    note_offered(run, [seen], generation=0)
    assert rollback(run, "--step", 8) == 0
    assert [list(asked(island)) for island in run.glob("island-*")] == 2 * [[waiting]]


def test_a_request_after_the_rollback_stands_although_the_discarded_history_has_seen_it(run):
    assert rollback(run, "--step", 8) == 0
    name = new_request_id()
    ask(run / "island-0", name, {LR_SCALE: 0.5})
    note_offered(run, [name], generation=0)
    assert not withdraw_undone(run / "island-0", newest_request(run).rollbacks, ())
    assert rollback(run, "--step", 4) == 0 and not asked(run / "island-0")


def test_the_list_and_export_leave_out_what_another_site_has_discarded(run, capsys):
    store_news(run / "island-1", News((Rollback(2 * 10**9, 8, 2, "", (), {}),)))
    *targets, last = listed(run, capsys)
    assert [line.split()[0] for line in targets] == ["4", "4", "8", "8"]
    assert last.startswith("rolled back to step 8")
    assert newest(run, RunConfig(), None, None).outer["outer"]["slot"] == 2
    assert rollback(run, "--step", 4) == 0 and newest_request(run).rollbacks[-1].generation > 2 * 10**9


def test_a_repeated_request_keeps_what_the_first_one_skips(run):
    for _ in range(2):
        assert rollback(run, "--step", 8, "--skip-data") == 0
        discard(run / "island-0" / "checkpoint", newest_request(run).rollbacks)
    state = after(4)
    assert RollbackRequests(run / "island-0").load(state)
    assert (state.slot, state.positions, len(state.rollbacks)) == (2, {"s/0": 16}, 2)
    assert [one.step for one in snapshots(run / "island-0" / "checkpoint")] == [8, 4]
    assert len(list(run.glob("island-0/checkpoint/discarded/*/step-*/complete.json"))) == 2


def test_a_damaged_checkpoint_is_passed_over_and_a_damaged_request_is_reported(run, capsys):
    anchor = lambda island, step: run / f"island-{island}/checkpoint/step-{step}/anchor.0.safetensors"
    for step in (8, 12):
        anchor(0, step).write_bytes(b"")
    assert rollback(run, "--step", 12) == 2 and "damaged" in capsys.readouterr().err
    assert rollback(run, "--step", 8) == 0
    assert (newest_request(run).path / "anchor.0.safetensors").samefile(anchor(1, 16))
    anchor(1, 16).write_bytes(b"")
    with pytest.raises(UserError, match="remove that folder and repeat"):
        RollbackRequests(run / "island-0").load(after(4))


@pytest.mark.parametrize(
    "damage", [os.unlink, lambda path: os.truncate(path, 1)], ids=["purged", "truncated"]
)
def test_a_snapshot_without_its_files_is_not_offered(run, capsys, damage):
    damage(run / "island-0/checkpoint/step-12/anchor.0.safetensors")
    *targets, last = listed(run, capsys)
    assert [line.split()[0] for line in targets] == ["4", "4", "8", "8", "16"]
    assert last.startswith("not usable: the checkpoint of island 0 at step 12: anchor.0.safetensors")
    assert rollback(run, "--step", 12) == 2 and "can return to steps 4, 8, 16" in capsys.readouterr().err


def test_the_list_weighs_the_fragments_by_size_as_status_does():
    state = {"slot": 3, "fragments": [{"tokens": 200}, {"tokens": 100}]}
    files = {
        "anchor.0@0.safetensors": (5, ""),
        "anchor.0@5.safetensors": (4, ""),
        "anchor.1.safetensors": (1, ""),
    }
    assert RollbackTarget.of(8, state, "", files).tokens == 190


def test_a_kill_at_any_write_leaves_the_whole_request_or_none(run, monkeypatch):
    seen = []

    def look_before(call, *arguments, **options):
        request = newest_request(run)
        seen.append(request and all((request.path / name).exists() for name in request.files))
        return call(*arguments, **options)

    for name in ("mkdir", "link", "replace", "rename", "fsync"):
        monkeypatch.setattr(os, name, partial(look_before, getattr(os, name)))
    assert rollback(run, "--step", 8) == 0
    assert set(seen) == {None, True}


def test_load_step_on_every_island_rolls_back_once(run):
    train(run, 2, 3)
    for island in (0, 2, 0):
        assert request_for_load_step(run, run / f"island-{island}" / "checkpoint", 8)
    assert [(each.generation, each.step) for each in newest_request(run).rollbacks] == [(1, 8)]


@pytest.mark.parametrize("method", ["gossip", "sync", "none"])
def test_methods_without_a_shared_outer_state_are_refused_by_name(method, tmp_path, capsys):
    train(tmp_path, 0, 2, method=method)
    assert rollback(tmp_path, "--step", 4) == 2
    error = capsys.readouterr().err
    assert (
        f'"{method}"' in error and "--checkpoint.load_step" in error and not (tmp_path / "rollbacks").exists()
    )


@pytest.mark.parametrize(
    "arguments, words",
    [
        ((), "either --list"),
        (("--list", "--step", 4), "either --list"),
        (("--list", "--skip-data"), "either --list"),
        (("--step", 5), "can return to steps 4, 8, 12, 16"),
        (("--step", 4, "--token-file", "x"), "not used for a run folder"),
    ],
)
def test_wrong_usage_changes_nothing(run, arguments, words, capsys):
    assert rollback(run, *arguments) == 2 and words in capsys.readouterr().err
    assert newest_request(run) is None


def test_a_run_without_data_positions_cannot_skip(run, capsys):
    for file in run.glob("island-*/checkpoint/*/outer.json"):
        content = json.loads(file.read_text())
        content["outer"]["positions"] = {}
        file.write_text(json.dumps(content))
    assert rollback(run, "--step", 8, "--skip-data") == 2 and "[[data.sources]]" in capsys.readouterr().err
    assert newest_request(run) is None


def test_a_folder_without_islands_is_refused(tmp_path, capsys):
    assert rollback(tmp_path / "typo", "--list") == 2 and "holds no island" in capsys.readouterr().err
