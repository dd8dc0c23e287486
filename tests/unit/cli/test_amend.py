"""`torchtitan-diloco amend`: requests, validation and waiting for agreement."""

import json
import threading
import time
from pathlib import Path

import pytest

from torchtitan_diloco.cli.amend import main
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.amendments import adopt, at
from torchtitan_diloco.store.amendment_requests import asked
from torchtitan_diloco.store.events import Trace

FILE = """
[job]
name = "run"
[model]
name = "llama3"
flavor = "debugmodel"
[[data.sources]]
path = "a"
[[data.sources]]
path = "b"
[semi_sync]
method = "{method}"
overlap = 8
num_islands = 3
"""
STAGE = "[training]\ntokens = 9000\n[[stages]]\nat_tokens = 5000\nweights = {a = 0, b = 2}\n"
H = ("--semi_sync.sync_every", "50")


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Folder of a run of which islands 0 and 2 are here."""
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "outputs" / "run"
    for island in (0, 2):
        state(folder / f"island-{island}", "running")
    (folder / "config.toml").write_text(FILE.format(method="diloco"))
    return folder


def state(island: Path, what: str) -> None:
    island.mkdir(parents=True, exist_ok=True)
    (island / "state.json").write_text(json.dumps({"state": what}))


def test_every_island_that_is_here_is_asked_under_one_name(
    run: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([str(run), *H, "--semi_sync.outer.lr=0.5", "--weights", "3,1", "--no-wait"]) == 0
    wanted = {"semi_sync.sync_every": 50, "semi_sync.outer.lr": 0.5, "data.sources.weight": [3.0, 1.0]}
    assert list(asked(run / "island-0").values()) == [wanted]
    assert asked(run / "island-0") == asked(run / "island-2")
    assert "requested: semi_sync.sync_every = 50, semi_sync.outer.lr = 0.5" in capsys.readouterr().out


def test_of_changes_that_are_typed_one_after_the_other_the_last_one_holds(run: Path) -> None:
    rates = [round(0.1 + i / 100, 2) for i in range(8)]
    for lr in rates:
        main([str(run), f"--semi_sync.outer.lr={lr}", "--no-wait"])
    check = lambda lr: {"semi_sync.outer.lr": [0.7, lr]}
    wanted = {name: check(changes["semi_sync.outer.lr"]) for name, changes in asked(run / "island-0").items()}
    adopted = adopt((), dict(reversed(wanted.items())), slot=3)
    assert [at(adopted[: i + 1], "semi_sync.outer.lr", 0.7, 3) for i in range(8)] == rates


def test_a_run_is_found_by_its_file_and_a_job_name_beside_it(run: Path) -> None:
    file = run.parents[1] / "clusters.toml"
    file.write_text(FILE.format(method="diloco").replace('"run"', '"other"'))
    with pytest.raises(UserError, match="outputs/other holds no island of a run"):
        main([str(file), *H, "--no-wait"])
    assert main([str(file), *H, "--job.name", "run", "--no-wait"]) == 0
    assert list(asked(run / "island-0").values()) == [{"semi_sync.sync_every": 50}]


@pytest.mark.parametrize(
    "arguments, words",
    [
        (
            (),
            "specify the changes as --section.key value; you can change semi_sync.sync_every, .*; --weights",
        ),
        (
            ("--training.steps", "9"),
            "^training.steps cannot be changed in a live run; you can change semi_sync.sync_every, ",
        ),
        (("--semi_sync.sync_evry", "9"), "sync_evry: unknown key"),
        (("--semi_sync.sync_every", "0"), "semi_sync.sync_every: must be at least 1"),
        (("--semi_sync.sync_every", "8"), "semi_sync.overlap: .*must be less than semi_sync.sync_every"),
        (
            ("--semi_sync.outer.momentum", "0"),
            "semi_sync.outer.momentum: cannot change from 0.5 to 0 in a run",
        ),
        (("--weights", "1"), r"--weights 1: give a number for each of the 2 \[\[data.sources\]\]"),
        (("--weights", "0,0"), "--weights 0,0: give a number"),
    ],
    ids=str,
)
def test_what_cannot_be_changed_is_refused_and_nobody_is_asked(
    run: Path, arguments: tuple[str, ...], words: str
) -> None:
    with pytest.raises(UserError, match=words):
        main([str(run), *arguments])
    assert asked(run / "island-0") == {}


@pytest.mark.parametrize(
    "method, key", [("sync", "semi_sync.sync_every"), ("local_sgd", "semi_sync.outer.lr")]
)
def test_a_method_that_has_no_use_for_a_setting_is_named(run: Path, method: str, key: str) -> None:
    text = FILE.format(method=method).replace("overlap = 8\n", "")
    (run / "config.toml").write_text(text)
    with pytest.raises(
        UserError, match=f'{key} cannot be changed in this run: semi_sync.method = "{method}"'
    ):
        main([str(run), f"--{key}", "1"])


def test_it_waits_until_an_island_reports_that_all_have_agreed(
    run: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    earlier = {"event": "amend", "id": "another", "slot": 3, "changes": {}}
    (run / "island-2" / "events.jsonl").write_text(json.dumps(earlier) + "\n")

    def agree() -> None:
        while not (names := list(asked(run / "island-2"))):
            time.sleep(0.01)
        with open(run / "island-2" / "events.jsonl", "a") as events:
            events.write(json.dumps(earlier | {"id": names[0], "slot": 12}) + "\n")

    threading.Thread(target=agree, daemon=True).start()
    assert main([str(run), *H]) == 0
    assert (
        capsys.readouterr().out.splitlines()[1]
        == "all islands have agreed: the change applies from slot 12 on"
    )


def test_a_stopped_or_finished_run_is_reported(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    state(run / "island-0", "done")
    state(run / "island-2", "resume")
    assert main([str(run), *H]) == 0
    assert (
        "no island of the run is running here; the change stays pending until one resumes"
        in capsys.readouterr().out
    )
    state(run / "island-2", "done")
    with pytest.raises(UserError, match="the run is done, so there is nothing left to change"):
        main([str(run), *H])


def test_a_finished_run_can_be_amended_after_a_rollback_is_requested(run: Path) -> None:
    for island in (0, 2):
        state(run / f"island-{island}", "done")
    (run / "rollbacks" / "1").mkdir(parents=True)
    assert main([str(run), *H]) == 0
    assert list(asked(run / "island-0").values()) == [{"semi_sync.sync_every": 50}]


def test_a_change_aborted_by_the_end_of_the_run_does_not_apply_on_resume(
    run: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def end() -> None:
        while not asked(run / "island-2"):
            time.sleep(0.01)
        for island in (0, 2):
            state(run / f"island-{island}", "done")

    threading.Thread(target=end, daemon=True).start()
    assert main([str(run), *H]) == 1
    assert "nothing was changed" in capsys.readouterr().out
    assert asked(run / "island-0") == asked(run / "island-2") == {}


def test_a_folder_without_the_file_of_the_run_takes_all_but_a_budget(run: Path) -> None:
    (run / "config.toml").unlink()
    for island in (0, 2):
        trace = Trace(run / f"island-{island}", island, "job")
        trace.event("start", method="diloco")
        trace.close()
    assert main([str(run), *H, "--no-wait"]) == 0
    assert list(asked(run / "island-2").values()) == [{"semi_sync.sync_every": 50}]
    with pytest.raises(UserError, match=r"has no config\.toml to check a budget against"):
        main([str(run), "--training.tokens", "5000"])


def test_stages_come_from_the_named_file_and_do_not_keep_the_budget_up(run: Path) -> None:
    Path("run.toml").write_text(FILE.format(method="diloco") + STAGE)
    assert main(["run.toml", "--stages", "--no-wait"]) == 0
    assert main([str(run), "--stages-from", "run.toml", "--no-wait"]) == 0
    assert main(["run.toml", "--training.tokens", "4000", "--no-wait"]) == 0
    plan = {"stages": [{"at_tokens": 5000, "weights": {"b": 2.0}}]}
    assert list(asked(run / "island-0").values()) == [plan, plan, {"training.tokens": 4000}]
    with pytest.raises(UserError, match="name the file that has the stages with --stages-from"):
        main([str(run), "--stages"])


@pytest.mark.parametrize(
    "text", ["", "# stages\n", FILE.format(method="diloco")], ids=["empty", "a comment", "a run"]
)
def test_only_an_empty_list_removes_the_stages(run: Path, text: str) -> None:
    words = [str(run), "--stages-from", "stages.toml", "--no-wait"]
    Path("stages.toml").write_text(text)
    with pytest.raises(UserError, match=r"stages\.toml has no \[\[stages\]\].*`stages = \[\]`"):
        main(words)
    assert not asked(run / "island-0")
    Path("stages.toml").write_text(f"stages = []\n{text}")
    assert main(words) == 0
    assert list(asked(run / "island-0").values()) == [{"stages": []}]


def test_a_finished_run_keeps_stages_for_when_it_is_lengthened(run: Path, capsys) -> None:
    for island in run.glob("island-*"):
        state(island, "done")
    Path("run.toml").write_text(FILE.format(method="diloco") + STAGE)
    assert main(["run.toml", "--stages"]) == 0
    assert "the run is done; it adopts these stages" in capsys.readouterr().out
    assert [list(request) for request in asked(run / "island-0").values()] == [["stages"]]


def test_a_site_refuses_to_change_a_stage_that_it_has_seen_begin(run: Path) -> None:
    trace = Trace(run / "island-0", 0, "job")
    trace.event("start", method="diloco")
    trace.event("stages", stages=[{"number": 2, "at_tokens": 5000, "weights": {"b": 2.0}, "step": 40}])
    trace.close()
    Path("run.toml").write_text(FILE.format(method="diloco") + STAGE.replace("a = 0", "a = 1"))
    with pytest.raises(UserError, match="has begun"):
        main(["run.toml", "--stages", "--no-wait"])
    Path("run.toml").write_text(FILE.format(method="diloco") + STAGE)
    assert main(["run.toml", "--stages", "--no-wait"]) == 0


def test_a_file_with_only_stages_takes_the_rest_from_the_runs_file(run: Path) -> None:
    budget, _, stage = STAGE.partition("[[stages]]")
    (run / "config.toml").write_text(FILE.format(method="diloco") + budget)
    Path("stages.toml").write_text(f"[[stages]]{stage}".replace("a = 0, b = 2", 'b = "30%"'))
    assert main([str(run), "--stages-from", "stages.toml", "--no-wait"]) == 0
    assert list(asked(run / "island-0").values()) == [
        {"stages": [{"at_tokens": 5000, "listed": {"b": "30%"}}]}
    ]
    Path("stages.toml").write_text(f"[[stages]]{stage}".replace("b =", "c ="))
    with pytest.raises(UserError, match='"c" names no source'):
        main([str(run), "--stages-from", "stages.toml"])
    (run / "config.toml").unlink()
    with pytest.raises(UserError, match="give the run's TOML file as RUN"):
        main([str(run), "--stages-from", "stages.toml"])


@pytest.mark.ci
def test_the_request_for_stages_does_not_grow_with_the_sources(run: Path) -> None:
    sources = "".join(f'[[data.sources]]\npath = "language-{number}"\n' for number in range(1500))
    stages = STAGE + "[[stages]]\nat_tokens = 6000\nbatch_scale = 2\n"
    Path("run.toml").write_text(FILE.format(method="diloco") + sources + stages)
    assert main(["run.toml", "--stages", "--no-wait"]) == 0
    assert len(json.dumps(asked(run / "island-0"))) < 200


def test_weights_may_be_shares(run: Path) -> None:
    assert main([str(run), "--weights", "20%,4", "--no-wait"]) == 0
    assert list(asked(run / "island-0").values()) == [{"data.sources.weight": pytest.approx([1, 4])}]
    with pytest.raises(UserError, match="add up to 120%"):
        main([str(run), "--weights", "60%,60%"])
    with pytest.raises(UserError, match='leaves nothing for "source 2"'):
        main([str(run), "--weights", "100%,1"])
