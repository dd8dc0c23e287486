"""The run folder: write errors, locking, atomic writes and handling of previous runs."""

import errno
import json
import os
from pathlib import Path

import pytest

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.stages import written_plan
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.stages import plan_to_json
from torchtitan_diloco.store.amendment_requests import ask
from torchtitan_diloco.util.files import mode_of_copy
from torchtitan_diloco.workflows.run import folder as folder_module
from torchtitan_diloco.workflows.run.folder import (
    DataIdentity,
    Plan,
    RunFolder,
    decide,
    require_same_data,
    run_record,
)


def fill_the_disk(monkeypatch: pytest.MonkeyPatch, *, after: int = 0) -> None:
    """Let fsync fail with ENOSPC after a number of calls that work."""
    calls = iter(range(1_000))
    real = os.fsync

    def fsync(descriptor: int) -> None:
        if next(calls) >= after:
            raise OSError(errno.ENOSPC, "No space left on device")
        real(descriptor)

    monkeypatch.setattr(folder_module.os, "fsync", fsync)


def test_a_dump_folder_that_cannot_be_made_is_refused_naming_it(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(UserError, match=r"^job\.dump_folder: cannot write .*file/out/run: not a directory"):
        RunFolder(tmp_path / "file" / "out" / "run")
    assert [p.name for p in tmp_path.iterdir()] == ["file"]


def test_a_full_disk_is_refused_and_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill_the_disk(monkeypatch)
    with pytest.raises(UserError, match=r"^job\.dump_folder: cannot write .*: the disk is full"):
        RunFolder(tmp_path / "outputs" / "run")
    assert not list(tmp_path.iterdir())


def test_a_disk_that_fills_between_the_two_files_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = RunFolder(tmp_path / "outputs" / "run")
    fill_the_disk(monkeypatch, after=2)  # one for the first file, one for its name
    with pytest.raises(UserError, match="the disk is full"):
        folder.write("a = 1\n", {"run_id": "x"})
    assert not list(tmp_path.iterdir())


def test_giving_up_removes_only_what_it_made_itself(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "outputs" / "run")
    (tmp_path / "outputs" / "corpus").mkdir()
    folder.abandon()
    assert [p.name for p in (tmp_path / "outputs").iterdir()] == ["corpus"]


def test_the_lock_is_refused_naming_its_holder_and_free_again_after_close(tmp_path: Path) -> None:
    held = RunFolder(tmp_path / "run")
    with pytest.raises(
        UserError, match=rf"is in use by another `run` \(pid {os.getpid()} on .* since \d{{4}}-"
    ):
        RunFolder(tmp_path / "run")
    held.close()
    RunFolder(tmp_path / "run").close()


def test_moved_aside_the_folder_is_whole_and_the_new_one_is_locked(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "run", now=lambda: 0.0)
    folder.write("a = 1\n", {"run_id": "x"})
    names = [folder.move_aside().name]
    folder.write("a = 2\n", {"run_id": "y"})
    names.append(folder.move_aside().name)
    assert names[1] == f"{names[0]}-2", "two within a second"
    assert {p.name for p in (tmp_path / names[0]).iterdir()} == {"config.toml", "run.json"}
    assert folder.is_empty()
    with pytest.raises(UserError, match="in use"):
        RunFolder(tmp_path / "run")


def test_islands_without_a_readable_record_are_refused_with_the_remedy(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "run")
    assert folder.earlier() is None
    (tmp_path / "run" / "island-0").mkdir()
    with pytest.raises(UserError, match=r"no readable run\.json.*--fresh"):
        folder.earlier()


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        ({"run.json": b"\0" * 99}, "run.json cannot be read, so its training data cannot be verified"),
        ({"run.json": None}, "run.json cannot be read, so its training data cannot be verified"),
        ({"config.toml": None}, "config.toml cannot be read, so the current settings apply"),
        ({"config.toml": b"[model]\nna"}, "config.toml cannot be read, so the current settings apply"),
        ({"config.toml": None, "run.json": None}, "run.json cannot be read"),
    ],
)
def test_a_run_that_has_checkpoints_is_continued_though_its_record_is_damaged(
    tmp_path: Path, damage: dict[str, bytes | None], said: str
) -> None:
    config = "[model]\nname = 'llama3'\nflavor = 'debugmodel'\n"
    (tmp_path / "now.toml").write_text(config)
    folder = RunFolder(tmp_path / "run")
    data = DataIdentity(manifests=["a" * 64])
    folder.write(config, run_record(name="n", config_text="", data=data, ranks=[1], earlier=None, now=0.0))
    (folder.path / "island-0" / "saves" / "step-5").mkdir(parents=True)
    for name, content in damage.items():
        (folder.path / name).unlink()
        if content is not None:
            (folder.path / name).write_bytes(content)
    decision = decide(folder, load_config(tmp_path / "now.toml").config, fresh=False)
    assert decision.plan is Plan.CONTINUE and said in decision.why and decision.earlier is not None
    if "run.json" in damage:
        require_same_data(decision.earlier, DataIdentity())
    else:
        with pytest.raises(UserError, match=r"^data\.sources"):
            require_same_data(decision.earlier, DataIdentity())


def test_a_step_of_a_finished_run_can_be_gone_back_to(tmp_path: Path) -> None:
    config = "[model]\nname = 'llama3'\nflavor = 'debugmodel'\n[semi_sync]\nnum_islands = 1\n"
    (tmp_path / "now.toml").write_text(config)
    folder = RunFolder(tmp_path / "run")
    folder.write(
        config, run_record(name="n", config_text="", data=DataIdentity(), ranks=[1], earlier=None, now=0.0)
    )
    (folder.path / "island-0" / "saves" / "step-5").mkdir(parents=True)
    (folder.path / "island-0" / "state.json").write_text('{"state": "done"}')
    asked = load_config(tmp_path / "now.toml", ["--checkpoint.load_step", "5"]).config
    assert decide(folder, asked, fresh=False).plan is Plan.CONTINUE


def test_a_continued_run_keeps_its_id_and_a_new_one_gets_its_own(tmp_path: Path) -> None:
    def record(earlier: folder_module.PreviousRun | None) -> dict[str, object]:
        return run_record(name="n", config_text="", data=DataIdentity(), ranks=[1], earlier=earlier, now=0.0)

    folder = RunFolder(tmp_path / "run")
    first = record(None)
    folder.write("", first)
    earlier = folder.earlier()
    again = record(earlier)
    assert again["run_id"] == first["run_id"] and again["created"] == "1970-01-01T00:00:00Z"
    assert record(None)["run_id"] != first["run_id"]


def test_a_run_is_not_continued_on_another_corpus(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "run")
    began_with = DataIdentity(manifests=["a" * 64], tokenizer="t")
    folder.write("", run_record(name="n", config_text="", data=began_with, ranks=[1], earlier=None, now=0.0))
    earlier = folder.earlier()
    assert earlier is not None
    require_same_data(earlier, began_with)
    with pytest.raises(UserError, match=r"^data\.sources: .*aaaaaaaaaa, now none.*--fresh"):
        require_same_data(earlier, DataIdentity())


def test_of_a_run_that_never_trained_only_its_own_files_are_removed(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "run")
    folder.write("a = 1\n", {"run_id": "x"})
    for name in ("island-0/logs/a.log", "lighthouse.log", "notes.txt"):
        (folder.path / name).parent.mkdir(parents=True, exist_ok=True)
        (folder.path / name).touch()
    folder.clear()
    assert {path.name for path in folder.path.iterdir()} == {".lock", "notes.txt"}


def test_a_checkpoint_or_a_step_is_training(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "run")
    folder.write(
        "", run_record(name="n", config_text="", data=DataIdentity(), ranks=[1], earlier=None, now=0.0)
    )

    def begun() -> bool:
        earlier = folder.earlier()
        assert earlier is not None
        return earlier.begun

    island = tmp_path / "run" / "island-0"
    (island / "checkpoint").mkdir(parents=True)
    assert not begun()
    for place in ("saves/step-5", "more/saves/step-5", "saves/unfinished-step-5"):
        (island / place).mkdir(parents=True)
        assert begun()
        (island / place).rmdir()
    (island / "events.jsonl").write_text('{"t": 1, "event": "inner", "step": 1, "incarnation": "i"}\n')
    assert begun()


@pytest.mark.parametrize("every", [100, 50, 7], ids=["as it began", "as it is now", "another"])
def test_a_run_that_has_changed_a_setting_is_continued_regardless_of_the_file(
    tmp_path: Path, every: int
) -> None:
    config = "[model]\nname = 'llama3'\nflavor = 'debugmodel'\n[semi_sync]\nsync_every = {}\nfragments = {}\n"
    folder = RunFolder(tmp_path / "run")
    record = run_record(name="n", config_text="", data=DataIdentity(), ranks=[1], earlier=None, now=0.0)
    folder.write(config.format(100, 1), record)
    (folder.path / "island-0" / "saves" / "step-5").mkdir(parents=True)
    (folder.path / "island-0" / "events.jsonl").write_text(
        '{"t": 1, "event": "amend", "id": "1-a", "slot": 3, "changes": {"semi_sync.sync_every": [100, 50]}}\n'
    )
    (tmp_path / "now.toml").write_text(config.format(every, 1))
    assert decide(folder, load_config(tmp_path / "now.toml").config, fresh=False).plan is Plan.CONTINUE
    (tmp_path / "now.toml").write_text(config.format(every, 2))
    with pytest.raises(UserError, match=r"with other settings \(semi_sync.fragments was 1, is 2\)"):
        decide(folder, load_config(tmp_path / "now.toml").config, fresh=False)
    (tmp_path / "now.toml").write_text(config.format(every, 1) + "outer.fade_ratio = 0.2")
    with pytest.raises(UserError, match=r"fade_ratio was 0.5, is 0.2.*make a branch"):
        decide(folder, load_config(tmp_path / "now.toml").config, fresh=False)


@pytest.mark.parametrize(
    ("states", "islands", "steps", "answer"),
    [
        (("done", "done"), 3, 10, Plan.ASIDE),
        (("done", "done"), 1, 10, Plan.ASIDE),
        (("done", "done"), 2, 20, Plan.CONTINUE),
        (("done", "done"), 1, 20, Plan.CONTINUE),
        (("done", "resume"), 1, 10, Plan.CONTINUE),
        (("done", "resume"), 3, 20, Plan.CONTINUE),
    ],
)
def test_whether_a_run_is_finished_is_decided_by_its_own_number_of_islands(
    tmp_path: Path, states: tuple[str, ...], islands: int, steps: int, answer: Plan
) -> None:
    def config(number: int, steps: int) -> str:
        return (
            f"[model]\nname = 'llama3'\nflavor = 'debugmodel'\n[training]\nsteps = {steps}\n"
            f"[semi_sync]\nnum_islands = {number}\n"
        )

    folder = RunFolder(tmp_path / "run")
    record = run_record(name="n", config_text="", data=DataIdentity(), ranks=[1], earlier=None, now=0.0)
    folder.write(config(2, 10), record)
    for island, state in enumerate(states):
        (folder.path / f"island-{island}" / "saves" / "step-5").mkdir(parents=True)
        (folder.path / f"island-{island}" / "state.json").write_text(json.dumps({"state": state}))
    (tmp_path / "now.toml").write_text(config(islands, steps))
    decision = decide(folder, load_config(tmp_path / "now.toml").config, fresh=False)
    assert decision.plan is answer
    if answer is Plan.CONTINUE:
        assert decision.why.endswith(f" with {islands} islands instead of 2") == (islands != 2)


def test_a_run_whose_plugin_is_missing_is_not_continued_with_another_optimizer(tmp_path: Path) -> None:
    (tmp_path / "now.toml").write_text("")
    folder = RunFolder(tmp_path / "run")
    folder.write("semi_sync.outer = {name = 'lion', options.b = 1}", {"run_id": "x"})
    (tmp_path / "run" / "island-0" / "checkpoint" / "step-4").mkdir(parents=True)
    with pytest.raises(UserError, match=r'semi_sync\.outer\.name was "lion"'):
        decide(folder, load_config(tmp_path / "now.toml").config, fresh=False)


@pytest.mark.parametrize("event, kept", [("start", "earlier"), ("join", "edited")])
def test_settings_that_the_islands_refuse_do_not_replace_the_earlier_ones(
    tmp_path: Path, event: str, kept: str
) -> None:
    folder = RunFolder(tmp_path, now=lambda: 100.0)
    folder.write("earlier", {"name": "earlier"})
    (tmp_path / "island-0").mkdir()
    events = [{"t": 99.0, "event": "join", "step": 0}, {"t": 101.0, "event": event, "step": 0}]
    (tmp_path / "island-0/events.jsonl").write_text("".join(json.dumps(each) + "\n" for each in events))

    def launch() -> None:
        with folder.restored_if_refused():
            folder.write("edited", {"name": "edited"})
            raise UserError("another model")

    with pytest.raises(UserError, match="another model"):
        launch()
    folder.close()
    assert (tmp_path / "config.toml").read_text() == kept
    assert json.loads((tmp_path / "run.json").read_text()) == {"name": kept}


def test_edited_stages_are_refused_until_amend_has_sent_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = (
        "job = {name = 'run', dump_folder = '.'}\ntraining.tokens = 9000\nsemi_sync.num_islands = 1\n"
        "model = {name = 'llama3', flavor = 'debugmodel'}\ndata.sources = [{path = 'a'}, {path = 'b'}]\n"
        "[[stages]]\nat_tokens = 5000\nweights = {a = 0, b = 1}\n"
    )
    folder = RunFolder(tmp_path / "run")
    folder.write(
        before, run_record(name="n", config_text="", data=DataIdentity(), ranks=[1], earlier=None, now=0.0)
    )
    island = folder.path / "island-0"
    (island / "saves" / "step-5").mkdir(parents=True)
    ask(island, "1", {"stages": [{"at_tokens": 5000, "weights": {"b": 1.0}}]})
    Path("now.toml").write_text(before.replace("5000", "6000"))
    edited = load_config(Path("now.toml")).config
    with pytest.raises(UserError, match="amend FILE --stages"):
        decide(folder, edited, fresh=False)
    ask(island, "2", {"stages": plan_to_json(written_plan(edited))})
    assert decide(folder, edited, fresh=False).plan is Plan.CONTINUE


def test_the_settings_of_a_private_file_stay_private_after_a_refused_start(tmp_path: Path) -> None:
    (file := tmp_path / "run.toml").touch(0o600)
    folder = RunFolder(tmp_path / "run")
    folder.write("a = 1\n", {}, mode_of_copy(file, folder.path))
    with pytest.raises(UserError), folder.restored_if_refused():
        raise UserError("refused")
    folder.close()
    assert (folder.path / "config.toml").stat().st_mode & 0o777 == 0o600


def test_a_copy_in_another_group_is_closed_to_that_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := tmp_path / "run.toml").touch()
    file.chmod(0o440)
    monkeypatch.setattr(os, "getegid", lambda: file.stat().st_gid + 1)
    assert mode_of_copy(file, tmp_path) == 0o600
