"""The scores that `milestones.command` leaves reach every view, and those of a discarded history leave them again."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from harness.event_logs import EventLog
from tests.helpers.access import token_file
from tests.helpers.timeouts import until
from tests.unit.hub.test_reports import TOKENS, running_hub
from tests.unit.store.test_lost_histories import Loser
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli import publish as publish_command
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.monitoring import MilestonesConfig
from torchtitan_diloco.hub import reports
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.observe import milestone_command, milestone_programs
from torchtitan_diloco.observe.milestone_command import following
from torchtitan_diloco.observe.milestone_publishers import HubPublisher, IslandPublisher
from torchtitan_diloco.observe.milestone_scores import ScoreKeeper
from torchtitan_diloco.observe.score_curves import NO_CURVES, ScoreCurves
from torchtitan_diloco.observe.score_files import MOST_BYTES, read_scores
from torchtitan_diloco.observe.summary.folder import RunFolder, save_hub_state
from torchtitan_diloco.observe.summary.model import HubState
from torchtitan_diloco.observe.views.dashboard import dashboard
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.outer.history import lineage
from torchtitan_diloco.outer.history.rollback import rolled_back
from torchtitan_diloco.store import exports
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.exports import export_of
from torchtitan_diloco.store.milestone_progress import command_failure_in
from torchtitan_diloco.store.milestones import MilestoneWriter, list_milestones
from torchtitan_diloco.store.rollbacks import discard_lost, milestone_snapshots, record_loss, write_request
from torchtitan_diloco.store.scores import Scored, load_scores, one_history, save_scores

pytestmark = pytest.mark.ci

BY_STEP = """echo "{\\"acc\\": $DILOCO_MILESTONE_STEP}" > "$DILOCO_SCORES_PATH" """
TENSORBOARD = ScoreCurves(tensorboard=True)


def publish(publisher, script=BY_STEP, curves=NO_CURVES):
    """Run the command for the milestones that have not had it."""
    progress = publisher.folder / "command.json"
    if not progress.exists():
        progress.write_text("{}")
    with following(MilestonesConfig(command=["sh", "-c", script]), publisher, curves) as finish:
        finish(lambda: False)


def drawn(home):
    events = EventAccumulator(str(home / "tb" / "scores")).Reload()
    return [(one.step, one.value) for tag in events.Tags()["scalars"] for one in events.Scalars(tag)]


class Island(Loser):
    def publish(self):
        config = load_config(self.run / "config.toml").config
        publish(IslandPublisher(config, self.place.parent), curves=TENSORBOARD)

    def shown(self):
        return [one["step"] for one in run_status(RunFolder(self.run).read())["scores"]]


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(milestone_command, "POLL_S", 0.05)


@pytest.fixture
def island(tmp_path, monkeypatch):
    """Has scored its milestones 10 to 40."""
    monkeypatch.setattr(lineage, "KEPT", 1)
    EventLog(0).start().join().train(40).write(tmp_path)
    site = Island(tmp_path)
    site.publish()
    return site


@pytest.fixture
def hub(tmp_path):
    writer = MilestoneWriter(tmp_path / "hub" / "milestones", interval=1, keep=0)
    for step in (1, 2):
        writer.offer(step, lambda folder: ({}, None, None))
    return HubPublisher(tmp_path / "hub")


def test_the_views_show_them_against_the_merged_tokens(island):
    run = RunFolder(island.run).read()
    expected = [(step, float(step)) for step in (10, 20, 30, 40)]  # each round merges ten tokens
    assert [(one["tokens"], one["scores"]["acc"]) for one in run_status(run)["scores"]] == expected
    (chart,) = (panel for panel in dashboard(run)["panels"] if panel["title"] == "Score: acc")
    assert list(zip(chart["data"][0]["x"], chart["data"][0]["y"], strict=True)) == expected
    assert drawn(island.place.parent) == expected


def test_publish_brings_scores_without_a_trainer(tmp_path, monkeypatch):
    """It is what the Slurm job after the run's end executes."""
    (tmp_path / "run").mkdir()
    site = Island(tmp_path / "run")
    EventLog(0).start().join().train(40).write(site.run)
    monkeypatch.setattr(publish_command, "stop_requests", lambda: SimpleNamespace(count=0))
    settings = [f"--job.dump_folder={tmp_path}", "--job.name=run", "--metrics.enable_tensorboard=true"]
    command = ["--milestones.command", json.dumps(["sh", "-c", BY_STEP])]
    assert dispatch(["publish", str(site.run / "config.toml"), *settings, *command]) == 0
    assert site.shown() == [40] and drawn(site.place.parent) == [(40, 40.0)]


def test_an_overtaking_discards_them_before_the_next_milestone(island):
    island.save(island.winner())
    discard_lost(island.place)
    island.publish()
    assert island.shown() == [10, 20] and len(drawn(island.place.parent)) == 2


def test_so_does_a_history_that_the_site_never_loads(island):
    state = island.own.describe()
    record_loss(island.place.parent, state, lineage.fork_at_takeover(state, island.winner().takeovers))
    island.publish()
    assert island.shown() == [10, 20]


def test_of_two_sites_only_the_longer_history_is_shown(island):
    lost = load_scores(island.place.parent)
    island.keep(island.winner())
    won = Scored.of(list_milestones(island.place / "milestones")[-1], {"acc": 0.5})
    assert [one.step for one in one_history([won, *lost])] == [10, 20, 50]


def test_a_rollback_hides_them_while_the_island_is_queued(island):
    target = next(one for one in milestone_snapshots(island.place / "milestones") if one.step == 20)
    write_request(island.run, target, rolled_back(target.outer, 20, ()))
    assert island.shown() == [10, 20]


def test_a_method_without_an_anchor_loses_those_after_its_newest_checkpoint(tmp_path):
    save_scores(tmp_path, [Scored(step, None, {"acc": 0.5}) for step in (10, 20)])
    for number, step in enumerate((20, 15), 1):
        (folder := tmp_path / "checkpoint" / f"step-{step}").mkdir(parents=True)
        write_marker(folder, CommitMarker(step=step, number=number, files={}, states=("model",)))
    ScoreKeeper(tmp_path, tmp_path / "checkpoint", NO_CURVES).follow()
    assert [one.step for one in load_scores(tmp_path)] == [10]


def test_a_hub_serves_the_scores_that_arrive_while_no_island_runs(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(reports, "SAVE_S", 0.02)
    with running_hub(tmp_path) as server:
        publish(hub)
        remote = RemoteRun(server.url, token_file(TOKENS["reader"]))
        until(lambda: [one.scores for one in remote.read().scores] == [{"acc": 1}, {"acc": 2}])


def test_a_rollback_at_the_hub_reaches_tensorboard(hub, tmp_path):
    publish(hub, curves=TENSORBOARD)
    save_hub_state(tmp_path / "hub", HubState(0.0, rollbacks={5: 1}))
    publish(hub, curves=TENSORBOARD)
    assert drawn(tmp_path / "hub") == [(1, 1.0)]


def test_a_command_without_scores_gets_none_of_the_previous_one(hub, tmp_path):
    publish(hub, f'[ "$DILOCO_MILESTONE_STEP" = 2 ] || {BY_STEP}')
    assert [one.step for one in load_scores(tmp_path / "hub")] == [1]
    assert not command_failure_in(hub.folder)


def test_a_malformed_file_raises_the_alert_and_keeps_the_earlier_scores(hub, tmp_path):
    publish(hub, f'{BY_STEP}; [ "$DILOCO_MILESTONE_STEP" = 1 ] || echo x >> "$DILOCO_SCORES_PATH"')
    assert "malformed scores" in command_failure_in(hub.folder)
    assert [one.step for one in load_scores(tmp_path / "hub")] == [1]


def test_the_results_of_lm_eval_are_found_under_its_own_names(tmp_path):
    results = {
        "law": {"alias": " - law", "sample_len": 9, "acc,none": 0.25, "acc_stderr,none": "N/A"},
        "mmlu": {"acc,none": 0.5, "acc_stderr,none": 0.01},
        "gsm8k": {"exact_match,strict-match": 0, "perplexity,none": float("inf")},
    }
    content = {"results": results, "group_subtasks": {"mmlu": ["law"]}, "config": {}}
    (tmp_path / "scores_2027-01-05T10-00-00.json").write_text(json.dumps(content))
    (tmp_path / "samples_law.jsonl").write_text("{}\n{}\n")
    os.mkfifo(tmp_path / "pipe.json")
    assert list(read_scores(tmp_path)[0].items()) == [
        ("mmlu/acc", 0.5),
        ("gsm8k/exact_match,strict-match", 0.0),
        ("gsm8k/perplexity", None),
        ("law/acc", 0.25),
    ]


@pytest.mark.parametrize(
    "text, cause",
    [
        ("", "is not JSON"),
        ("[0.5]", "no JSON object"),
        ('{"a": "0.5"}', "'a' is not a number"),
        ('{"a": true}', "'a' is not a number"),
        ('{"a": {"b": 1}}', "'a' is not a number"),
        ('{"": 1}', "a name is empty"),
        ('{"results": {"a": 1}}', "Expected `object`"),
        ('{"results": {"a": {"acc": 1}}}', "no score"),
        pytest.param("[" * 100_000, "recursion", id="deep"),
    ],
)
def test_a_malformed_file_is_named_with_its_cause_and_spares_the_others(tmp_path, text, cause):
    (tmp_path / "scores.json").write_text(text)
    (tmp_path / "sound.json").write_text('{"b": 1}')
    scores, (problem,) = read_scores(tmp_path)
    assert scores == {"b": 1} and cause in problem and "scores.json" in problem


def harness_results(file, results, shots=0, groups=None):
    content = {"results": {task: {"acc,none": value} for task, value in results.items()}}
    tasks = results.keys() - (groups or {})
    file.write_text(
        json.dumps(content | {"n-shot": dict.fromkeys(tasks, shots), "group_subtasks": groups or {}})
    )


def test_scores_of_one_name_are_told_apart(tmp_path):
    groups = {"mmlu": ["law"]}
    harness_results(tmp_path / "a.json", {"law": 0.1, "mmlu": 0.2, "arc": 0.3}, 0, groups)
    harness_results(tmp_path / "b.json", {"law": 0.4, "mmlu": 0.5}, 5, groups)
    harness_results(tmp_path / "c.json", {"arc": 0.6})
    expected = {"mmlu/acc (0-shot)": 0.2, "mmlu/acc (5-shot)": 0.5, "arc/acc": 0.3, "arc/acc (2)": 0.6}
    assert read_scores(tmp_path) == (expected | {"law/acc (0-shot)": 0.1, "law/acc (5-shot)": 0.4}, [])


@pytest.mark.parametrize("count, lost", [(1596, 0), (10_000, 2)])
def test_the_totals_of_a_large_group_are_kept_first(tmp_path, count, lost):
    parts = {f"part{i}": 0.3 for i in range(count)}
    harness_results(tmp_path / "a.json", parts | {"group": 0.3}, groups={"group": list(parts)})
    harness_results(tmp_path / "b.json", {"arc": 0.6})
    scores, problems = read_scores(tmp_path)
    assert list(scores)[:2] == ["group/acc", "arc/acc"] and len(scores) == count + 2 - lost
    assert problems == ["there are more than 10,000 scores, so those from part9998/acc on are lost"] * bool(
        lost
    )


def test_an_odd_value_raises_the_alert_and_keeps_the_sound_scores(hub, tmp_path):
    publish(hub, """echo '{"a": 1, "b": {"yes": 1}}' > "$DILOCO_SCORES_PATH" """)
    assert "'b' is not a number" in command_failure_in(hub.folder)
    assert [one.scores for one in load_scores(tmp_path / "hub")] == [{"a": 1}] * 2


def test_a_command_that_was_given_the_file_must_leave_scores(hub, monkeypatch):
    monkeypatch.setattr(milestone_programs, "_export_command", lambda one: ["mkdir", str(export_of(one))])
    (hub.folder / "command.json").write_text("{}")
    with following(MilestonesConfig(export=True, command=["echo", "{scores}"]), hub) as finish:
        finish(lambda: False)
    assert "has left no scores at step 2" in command_failure_in(hub.folder)


def test_the_alert_for_missing_scores_lasts_until_the_command_is_repeated_for_their_milestone(hub, tmp_path):
    for one in hub.usable():
        export_of(one).mkdir(parents=True)
        exports.mark_exported(one)
    (hub.folder / "command.json").write_text("{}")

    def run(script, **options):
        config = MilestonesConfig(export=True, command=["sh", "-c", script, "{scores}"])
        with following(config, hub, **options) as finish:
            finish(lambda: False)
        return [one.step for one in load_scores(tmp_path / "hub")], command_failure_in(hub.folder)

    steps, alert = run(f'[ "$DILOCO_MILESTONE_STEP" = 1 ] || {BY_STEP}')
    assert steps == [2] and "the scores of step 1 are still missing" in alert
    calls = tmp_path / "calls"
    script = f'echo "$DILOCO_MILESTONE_STEP:$DILOCO_DISCARDED_STEPS" >> {calls}; {BY_STEP}'
    assert run(script, by_hand=True, again=hub.usable()[0]) == ([1, 2], "")
    assert calls.read_text().split() == ["1:", "2:"]


def test_publish_takes_only_a_step_that_lacks_its_scores(tmp_path, monkeypatch, capsys):
    (tmp_path / "run").mkdir()
    site = Island(tmp_path / "run")
    EventLog(0).start().join().train(40).write(site.run)
    monkeypatch.setattr(publish_command, "stop_requests", lambda: SimpleNamespace(count=0))
    monkeypatch.setattr(milestone_programs, "_export_command", lambda one: ["mkdir", str(export_of(one))])
    (site.place / "milestones" / "command.json").write_text("{}")

    def run(script, *options):
        settings = [f"--job.dump_folder={tmp_path}", "--job.name=run", "--milestones.export=true"]
        command = ["--milestones.command", json.dumps(["sh", "-c", script, "{scores}"])]
        return dispatch(["publish", str(site.run / "config.toml"), *options, *settings, *command])

    assert run(f'[ "$DILOCO_MILESTONE_STEP" = 20 ] || {BY_STEP}') == 1
    assert "the scores of step 20 are still missing" in capsys.readouterr().out
    assert run(BY_STEP, "--step", "30") == 2
    assert "give one of 20, or leave it out" in " ".join(capsys.readouterr().err.split())
    assert run(BY_STEP, "--step", "20") == 0
    assert site.shown() == [10, 20, 30, 40]


def test_an_oversized_file_is_not_read(tmp_path):
    with open(tmp_path / "scores.json", "wb") as file:
        file.truncate(MOST_BYTES << 12)
    assert "exceed 16 MiB" in read_scores(tmp_path)[1][0]


def test_names_stay_text(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("left").mkdir()
    Path("left/a.json").write_text(json.dumps({"=[red]</script>\x1b[2J\ud800": 0.5}))
    EventLog(0).start().join().train(3).write(Path("run"))
    save_scores(Path("run/island-0"), [Scored(3, 300, read_scores(Path("left"))[0])])
    for command in (["status"], ["report", "--csv", "out.csv"]):
        assert dispatch([*command, "run"]) == 0
        out = capsys.readouterr().out
        assert "=[red]</script> [2J" in out and "\x1b" not in out
    assert "[red]</script>" not in Path("report.html").read_text()
    assert """"run","'=[red]</script> [2J ",3,300,0.5""" in Path("out-scores.csv").read_text()


@pytest.mark.slow
def test_the_real_wandb_gets_each_score_once_and_a_new_run_after_a_rollback(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    for name in ("WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    for names in (["kept", "lost"], ["kept", "lost"], ["kept", "new"]):
        scored = [Scored(step, 100 * step, {name: 0.5}) for step, name in enumerate(names, 1)]
        save_scores(tmp_path, scored)
        ScoreCurves(wandb=True, run_name="job", run_id="job").draw(tmp_path, scored, os.environ)
    words = (b"scores/kept", b"scores/lost", b"scores/new", b"rolled-back", b"job-scores-rollback-1")
    files = sorted(
        tmp_path.glob("tb/scores/wandb/offline-*/*.wandb"), key=lambda file: file.stat().st_mtime_ns
    )
    assert [[word for word in words if word in file.read_bytes()] for file in files] == [
        [b"scores/kept", b"scores/lost"],
        [b"rolled-back"],
        [b"scores/kept", b"scores/new", b"job-scores-rollback-1"],
    ]
