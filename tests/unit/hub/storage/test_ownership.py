"""A hub folder belongs to one run; another run's state is moved aside or rejected."""

import json
from io import StringIO
from pathlib import Path

import pytest
from rich.console import Console

from tests.helpers.hub_requests import a_hub, a_run, commit
from tests.helpers.launcher.request import request_for
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.storage.store import FileStore
from torchtitan_diloco.store.hub_state import claim, owner_of, set_aside
from torchtitan_diloco.workflows.export.checkpoints import _hub_folders
from torchtitan_diloco.workflows.run import launch
from torchtitan_diloco.workflows.run.folder import DataIdentity, Decision, Plan, RunFolder


def leave_state(folder: Path, run_id: str, name: str = "trial") -> None:
    """As a hub of that run does."""
    claim(folder, run_id, name)
    hub = a_hub(store=FileStore(folder))
    commit(hub, a_run(hub), 0)
    hub.run.store.close()


def state_of(folder: Path) -> object:
    store = FileStore(folder)
    try:
        return store.load()
    finally:
        store.close()


@pytest.mark.parametrize("plan", [Plan.NEW, Plan.ASIDE, Plan.REPLACE])
def test_fresh_run_ignores_state_in_hub_dir(tmp_path: Path, plan: Plan) -> None:
    leave_state(tmp_path / "hub", "an earlier run")
    config = RunConfig()
    config.semi_sync.method, config.transport.kind = "diloco", "hub"
    config.hub.dir = str(tmp_path / "hub")
    run = RunFolder(tmp_path / "trial")
    said = Console(file=StringIO(), width=500)
    try:
        request = request_for(config, fresh=True)
        run_id = launch._prepare_folder(run, request, Decision(plan, "why"), DataIdentity(), said)
    finally:
        run.close()
    assert isinstance(said.file, StringIO)
    assert "hub.dir holds the hub's state of another run (an earlier run); moved" in said.file.getvalue()
    claim(tmp_path / "hub", run_id, "trial")
    assert state_of(tmp_path / "hub") is None
    (aside,) = (tmp_path / "hub").glob("earlier.*")
    assert state_of(aside) is not None


def test_a_run_that_is_continued_continues_from_its_own_hub_s_state(tmp_path: Path) -> None:
    leave_state(tmp_path, "this run")
    assert set_aside(tmp_path, {"this run"}, 0.0) == ""
    claim(tmp_path, "this run", "trial")
    assert state_of(tmp_path) is not None


def test_a_journal_alone_is_another_run_s_as_well(tmp_path: Path) -> None:
    leave_state(tmp_path, "an earlier run")
    (tmp_path / "state.json").unlink()
    assert "moved aside" in set_aside(tmp_path, {"this run"}, 0.0)
    assert not (tmp_path / "journal.jsonl").exists()


def test_what_does_not_belong_to_the_hub_stays_where_it_is(tmp_path: Path) -> None:
    leave_state(tmp_path, "an earlier run")
    (tmp_path / "notes.txt").touch()
    set_aside(tmp_path, set(), 0.0)
    assert (tmp_path / "notes.txt").exists()


def test_a_hub_refuses_the_state_of_another_run_by_name(tmp_path: Path) -> None:
    leave_state(tmp_path, "theirs", "theirs")
    with pytest.raises(UserError, match=r"^hub\.dir: .* run theirs .*set hub\.dir to another folder"):
        claim(tmp_path, "mine", "mine")


def test_owner_of_legacy_state_is_read_from_the_run_spec(tmp_path: Path) -> None:
    leave_state(tmp_path, "any")
    (tmp_path / "run.json").unlink()
    terms = json.loads((tmp_path / "state.json").read_bytes())["terms"]
    owner = owner_of(tmp_path)
    assert owner is not None and owner.run_id == terms["run_id"]


def test_a_hub_started_by_hand_takes_over_from_that_of_run_and_the_other_way_round(tmp_path: Path) -> None:
    leave_state(tmp_path, "4711", "trial")
    claim(tmp_path, "trial", "trial")
    claim(tmp_path, "4711", "trial")
    with pytest.raises(UserError):
        claim(tmp_path, "other", "other")


def test_a_hub_that_has_kept_nothing_yet_makes_the_folder_nobody_s(tmp_path: Path) -> None:
    claim(tmp_path, "a", "a")
    FileStore(tmp_path).close()
    claim(tmp_path, "b", "b")


def test_an_export_never_reads_the_next_runs_hub(tmp_path: Path) -> None:
    hub, config = tmp_path / "hub", RunConfig()
    config.hub.dir = str(hub)
    (tmp_path / "run.json").write_text('{"run_id": "first"}')
    leave_state(hub, "first")
    assert hub in _hub_folders(tmp_path, config)
    set_aside(hub, {"second"}, 0.0)
    leave_state(hub, "second")
    (earlier,) = hub.glob("earlier.*")
    assert _hub_folders(tmp_path, config)[2:] == [earlier]
    earlier.rename(tmp_path / "gone")
    assert hub not in _hub_folders(tmp_path, config)
