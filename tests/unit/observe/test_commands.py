"""`status` and `report` on run folders."""

import csv
import json
import subprocess
import sys
import time
import zipfile
from pathlib import Path

import pytest

from harness.event_logs import EPOCH, EventLog
from torchtitan_diloco.cli import dispatch, status
from torchtitan_diloco.observe.summary.folder import Received, RunFolder, save_report


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_run(name, losses=(4.0, 3.0), skew=0, method="diloco", spread=0):
    for island in range(2):
        log = EventLog(island, t=EPOCH + island * skew).start(method=method).join()
        for loss in losses:
            log.train(10, method=method).event("validation", loss=loss and loss + island * spread)
        log.event("end").write(Path(name))


def read_csv(name):
    return list(csv.DictReader(Path(name).read_text().splitlines()))


def report(*arguments):
    assert dispatch(["report", *arguments, "--csv", "out.csv"]) == 0
    return read_csv("out.csv")


@pytest.mark.parametrize("skew", [0, -7200])
def test_the_decision_table(skew):
    write_run("slow", [5.0, 4.0, 3.5], skew)
    write_run("fast", [4.0, 3.0, 2.5], skew)
    slow, fast = report("slow", "fast")
    keys = "held_out_loss", "target_loss", "time_to_loss_s", "wall_s", "tokens", "bytes_sent", "stall_share"
    assert [float(slow[key]) for key in keys] == [3.5, 3.5, 36, 36, 6000, 6000, 1 / 6]
    assert [float(fast[key]) for key in keys[:3]] == [2.5, 3.5, 24]
    assert list(read_csv("out-curves.csv")[0].values()) == ["slow", "held-out", "12.0", "2000", "2000", "5.0"]
    assert [row["time_to_loss_s"] for row in report("slow", "fast", "--target-loss", "2.6")] == ["", "36.0"]


def test_a_stop_is_a_fault_only_if_the_island_resumes():
    log = EventLog().start().train(5).event("drain")
    log.start(after_s=60).join(5).train(1).event("drain").write(Path("run"))
    assert report("run")[0].items() >= {"faults": "1", "recovery_s": "61.0"}.items()


def test_separate_models_are_averaged_and_equal_names_are_told_apart():
    write_run("a/run", method="gossip", spread=1)
    write_run("b/run", [4.0, None])
    assert [(row["run"], row["held_out_loss"]) for row in report("a/run", "b/run")] == [
        ("a/run", "3.5"),
        ("b/run", ""),
    ]


def test_a_run_of_the_release_is_read_and_not_modified(capsys):
    with zipfile.ZipFile(Path(__file__).parents[1] / "compat/released/3be8548/stored.zip") as stored:
        stored.extractall()
    files = lambda: {path: path.stat().st_mtime_ns for path in Path("outputs").rglob("*")}
    before = files()
    assert dispatch(["status", "outputs/tiny", "--json"]) == 0
    (island,) = json.loads(capsys.readouterr().out)["islands"]
    assert island.items() >= {"id": 0, "state": "done", "step": 8, "tokens": 256, "mfu": None}.items()
    write_run("new")
    assert [row["target_metric"] for row in report("outputs/tiny", "new")] == ["training"] * 2
    assert files() == before


@pytest.mark.parametrize("steps", [0, 12])
def test_a_torn_line_and_a_missing_island(capsys, steps):
    with EventLog(1).start().train(steps).write(Path("run")).open("a") as file:
        file.write('{"t": 17')
    assert dispatch(["status", "run", "--json"]) == 0
    missing, present = json.loads(capsys.readouterr().out)["islands"]
    assert (missing["id"], missing["state"], missing["step"], present["step"]) == (0, "unknown", None, steps)
    assert report("run")[0]["tokens"] == str(100 * steps)
    assert "no events from island 0" in capsys.readouterr().out


@pytest.mark.parametrize("text", ["=1+1", "+1", "-1+1", "@SUM(A1)", "\t=1+1"])
def test_formulas_stay_text(text):
    EventLog().start().event("error", message=text).write(Path(text))
    assert (
        report(f"./{text}")[0]["run"] == read_csv("out-faults.csv")[0]["reason"] == "'" + text.expandtabs(1)
    )


def test_terminal_markup_stays_text(capsys):
    EventLog().start(site="[/bold]").event("error", message="\x1b[2J[red]x").write(Path("run"))
    assert dispatch(["status", "run"]) == 0
    shown = capsys.readouterr().out
    assert "[/bold]" in shown and "[red]x" in shown and "\x1b" not in shown


def test_watch_survives_an_outage_and_ends_with_the_run(capsys, monkeypatch):
    path = EventLog(islands=1, t=time.time()).start().train(1).write(Path("run"))
    changes = [path.unlink, lambda: EventLog(islands=1).start().train(2).event("end").write(Path("run"))]
    monkeypatch.setattr(status, "sleep", lambda _: changes.pop(0)())
    assert dispatch(["status", "run", "--watch", "--json"]) == 0
    updates = map(json.loads, capsys.readouterr().out.splitlines())
    assert [(one["islands"][0]["step"], len(one["warnings"])) for one in updates] == [(1, 0), (1, 1), (2, 0)]


@pytest.mark.parametrize(
    "command, message",
    [
        ("status nowhere", "has no island-N"),
        ("status run --interval 0", "--interval"),
        ("status run --details --json", "--details"),
        ("status run --serve --json", "--serve"),
        ("status run --serve --bind 8080", "HOST:PORT"),
        ("status run --ca-file ca.pem", "--ca-file"),
        ("status http://reader:SECRET@127.0.0.1:0", "--token-file"),
        ("status http://127.0.0.1:0/?token=SECRET", "--token-file"),
        ("status 127.0.0.1:0", "http://127.0.0.1:0"),
        ("status run/island-0", "give the run's folder, /"),
        ("report run typo", "typo has no island-N"),
        ("report run -o x.csv", "use --csv"),
        ("report run -o run", "--output"),
        ("report run --csv report.html", "--csv"),
        ("report run --target-loss nan", "--target-loss"),
    ],
)
def test_bad_input(capsys, command, message):
    write_run("run")
    assert dispatch(command.split()) == 2
    error = capsys.readouterr().err
    assert message in error and "SECRET" not in error


def test_torch_is_not_imported():
    modules = ("cli.status", "cli.report", "net.reports", "hub.http.dashboard")
    imports = ", ".join(f"torchtitan_diloco.{name}" for name in modules)
    subprocess.run(
        [sys.executable, "-c", f"import sys, {imports}; assert 'torch' not in sys.modules"], check=True
    )


def test_other_paths_are_skipped_and_a_hubs_folder_has_the_runs_name(capsys):
    write_run("run")
    Path("data").mkdir()
    Path("notes.txt").touch()
    Path("run/syncer").mkdir()
    save_report(Path("run/syncer"), 0, Received(EPOCH, RunFolder(Path("run")).read().islands[0]))
    assert [row["run"] for row in report("data", "notes.txt", "run/syncer")] == ["run"]
    assert "skipped data" in capsys.readouterr().out


@pytest.mark.parametrize("checksum", [1, 2])
def test_different_validation_samples_are_reported(capsys, checksum):
    for name, value in (("a", 1), ("b", checksum)):
        EventLog().start().train(1).event("validation", loss=1, tokens=9, checksum=value).write(Path(name))
    report("a", "b")
    assert ("different samples" in capsys.readouterr().out) == (checksum == 2)


@pytest.mark.parametrize("method, sent", [("sync", "1000"), ("decoupled", "0"), ("diloco", "0")])
def test_validations_of_one_step_are_one_point_at_that_step(method, sent):
    for island in range(2):
        log = EventLog(island).start(method=method).join().train(5)
        log.event("validation", 1 + island, loss=3 + island).train(5, method=method).write(Path("run"))
    report("run")
    (point,) = (row for row in read_csv("out-curves.csv") if row["metric"] == "held-out")
    assert (point["tokens"], point["bytes_sent"], point["loss"]) == ("1000", sent, "3.5")
