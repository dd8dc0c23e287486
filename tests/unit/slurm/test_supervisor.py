"""The decisions of a Slurm job, given what its script reports and what the island leaves in its folder."""

import json
import os
import shutil
from pathlib import Path
from unittest import mock

import pytest

from tests.helpers.fake_slurm import RUN
from torchtitan_diloco import train
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import WalltimeConfig
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.lifecycle.walltime import Walltime
from torchtitan_diloco.net.protocol import UNNUMBERED, other_release
from torchtitan_diloco.observe.reading import HUB, NEVER_MERGED, UNMERGED
from torchtitan_diloco.slurm import restarts
from torchtitan_diloco.slurm.decide import decide
from torchtitan_diloco.slurm.restarts import node_counts
from torchtitan_diloco.slurm.supervisor import CRASHED, MAX_HUB_WAITS
from torchtitan_diloco.store.events import (
    ALL_REJECTED,
    AWAITS_CORRECTION,
    FEWER_NODES,
    INCARNATION,
    MISSING_SOURCE,
    RESTARTED,
    Trace,
)

ISLAND = Path("outputs/trial/island-0")
BEGIN, DAY = 1_800_000_000, 86400
HUB_DOWN = "waited 600 s (lighthouse.patience_s) for the hub: connection refused"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("trial.toml").write_text(RUN)


class Job:
    """Plays the script of one job of a day on four nodes. ``answer`` maps the latest commands to their arguments."""

    def __init__(self, *settings: str, file: str = "trial.toml", **values: str) -> None:
        self._trainer = ["--job.config_file", file, "--island.id", "0", *settings]
        flags = ("responding", "launched", "warned", "terminated", "drained", "requeue", "state")
        flags += ("gap", "displaced", "backfill_s")
        self._values = dict.fromkeys(flags, "") | {
            "job": "7", "cluster": "here", "batch_host": "a", "nodes": "a b c d", "ranks": "4", "tries": "3",
            "end": str(BEGIN + DAY), "code": "0", **values,
        }  # fmt: skip
        self.environment: dict[str, str] = {}
        self._elapsed_s = 0
        self._ask()

    def _ask(self, **values: str) -> "Job":
        values = self._values | {"elapsed": str(self._elapsed_s)} | values
        commands = decide(values, self._trainer, BEGIN + self._elapsed_s)
        self.answer = {name: list(arguments) for name, *arguments in commands}
        self.log = "\n".join(command[1] for command in commands if command[0] == "log")
        for name, *assignments in commands:
            if name in ("export", "declare"):
                self.environment.update(word.split("=", 1) for word in assignments if word != "-g")
        self._values["state"] = self.environment.get("job_state", "")
        return self

    def crash(self, saved: int = 0, after_s: int = 60, **values: str) -> "Job":
        return self.end("running", saved=saved, after_s=after_s, **values)

    def end(
        self,
        state: str,
        reason: str = "",
        phase: str = "",
        saved: int = 0,
        after_s: int = 60,
        cause: str = "",
        **values: str,
    ) -> "Job":
        assert "launch" in self.answer, self.answer
        if saved:
            (ISLAND / f"checkpoint/step-{saved}").mkdir(parents=True)
            (ISLAND / f"checkpoint/step-{saved}/complete.json").touch()
        trace = Trace(ISLAND, 0, self.environment[INCARNATION])
        trace.cause = cause
        trace.state(state, reason, phase)
        trace.close()
        self._elapsed_s += after_s
        return self._ask(launched="1", **values)

    def fail(self, error: UserError, after_s: int = 60, **values: str) -> "Job":
        """End with the state that the trainer records for ``error``."""
        with mock.patch.dict(os.environ, {INCARNATION: self.environment[INCARNATION], "RANK": "0"}):
            train.report(error, load_config("trial.toml"), "config", str(error), ISLAND)
        self._elapsed_s += after_s
        return self._ask(launched="1", **values)

    def wait(self, reason: str = "no other island", after_s: int = 60, **values: str) -> "Job":
        return self.end("resume", reason, "membership wait", after_s=after_s, **values)


def once(**values: str) -> Job:
    """A job that does not restart."""
    return Job("--slurm.restarts", "0", **values)


@pytest.mark.parametrize(
    "state, phase, last, cancels",
    [
        ("done", "", {"exit": ["0"]}, True),
        ("fatal", "", {"give_up": ["2", "why"]}, False),
        ("fatal", "guard", {"give_up": ["2", "why"]}, False),
        ("fatal", "access", {"exit": ["2"]}, False),
        ("resume", "inner step", {"exit": ["75"]}, False),
    ],
)
def test_an_island_that_ends_by_itself_is_not_restarted(state, phase, last, cancels) -> None:
    answer = Job().end(state, "why", phase).answer
    assert last.items() <= answer.items() and "launch" not in answer
    assert ("cancel_successors" in answer) == cancels


@pytest.mark.parametrize("phase", [ALL_REJECTED, MISSING_SOURCE])
def test_a_job_whose_run_needs_a_correction_keeps_the_chain_and_gives_up_its_nodes(phase: str) -> None:
    delays = []
    for start in range(7):
        job = Job()
        assert bool(job.environment[AWAITS_CORRECTION]) == bool(start)
        answer = job.end("resume", "why", phase, saved=0 if start else 40).answer
        assert answer.keys().isdisjoint({"give_up", "cancel_successors", "launch", "pause"})
        delays.append(answer["requeue_job"][1])
    assert delays == [f"StartTime=now+{minutes}minutes" for minutes in (10, 20, 40, 80, 160, 160, 160)]
    assert answer["update_successors"][1] == "StartTime=now+1439minutes", "if Slurm refuses the requeue"
    assert not Job(job="8").environment[AWAITS_CORRECTION], "another job may have other settings"


@pytest.mark.parametrize("requeue", ["", "yes"])
def test_a_job_that_finishes_a_run_which_was_extended_meanwhile_keeps_the_chain(requeue: str) -> None:
    job = Job(requeue=requeue)
    (ISLAND / "logs").mkdir(exist_ok=True)
    (ISLAND / "logs/7.extended").touch()
    answer = job.end("done", saved=10).answer
    assert "cancel_successors" not in answer and ("requeue_job" in answer) == bool(requeue)
    assert "cancel_successors" in Job(requeue=requeue).end("done").answer


def test_restarts_are_bounded_only_without_progress() -> None:
    job = Job()
    for step in range(1, 10):
        assert job.crash(saved=step).answer["pause"] == ["5"] and job.environment["restore_cache"]
    assert [job.crash().answer["pause"] for _ in range(2)] == [["30"], ["120"]]
    assert job.answer["launch"] == [*"abcd"] and not job.environment["restore_cache"]
    assert job.crash().answer["exit"] == ["1"] and "slurm.restarts = 3" in job.log


def test_preflight_learns_of_a_restart() -> None:
    job = Job()
    assert not job.environment[RESTARTED] and job.crash().environment[RESTARTED]


def test_the_state_of_an_earlier_incarnation_does_not_count() -> None:
    job = Job()
    first = job.environment[INCARNATION]
    assert job.crash(after_s=0).environment[INCARNATION] != first
    job.environment[INCARNATION] = first
    assert "launch" in job.end("done").answer


@pytest.mark.parametrize("walltime_s, left_s", [(DAY, 900), (600, 150)])
def test_a_restart_needs_enough_walltime(walltime_s: int, left_s: int) -> None:
    job = Job(end=str(BEGIN + walltime_s)).crash(after_s=walltime_s - left_s)
    assert job.crash(after_s=1).answer["exit"] == ["1"] and "of walltime are left" in job.log


def test_an_extended_job_restarts_with_its_new_end() -> None:
    job = Job().crash(after_s=DAY - 10, end=f"{BEGIN + 2 * DAY} {BEGIN + DAY}")
    assert "launch" in job.answer and job.environment["SLURM_JOB_END_TIME"] == str(BEGIN + 2 * DAY)


@pytest.mark.parametrize(
    "signals, after_s, requeued",
    [
        ("warned", 60, True),
        ("warned terminated", 60, False),
        ("warned terminated", DAY - 20, True),
        ("warned drained", 60, False),
    ],
)
def test_a_job_that_was_asked_to_end_does_not_restart(signals: str, after_s: int, requeued: bool) -> None:
    """Slurm reports the present as the end of a cancelled job."""
    flags = dict.fromkeys(signals.split(), "1") | (
        {"end": str(BEGIN + after_s)} if "terminated" in signals else {}
    )
    answer = Job(requeue="yes").crash(after_s=after_s, **flags).answer
    assert "launch" not in answer and ("requeue_job" in answer) == requeued
    assert (ISLAND / "stop").exists() == ("cancel_successors" in answer) == ("drained" in signals)


def test_a_stop_file_prevents_restarts_and_starts() -> None:
    job = Job()
    (ISLAND / "stop").write_text("mine\n")
    assert job.crash().answer["exit"] == ["1"] and "cancel_successors" in job.answer
    assert Job().answer["exit"] == ["75"] and Job().log.endswith("mine")


def test_by_default_a_job_needs_all_of_its_nodes() -> None:
    job = Job().crash(responding="a b d")
    assert job.answer["exit"] == ["1"] and "not responding: c" in job.log and "3 of 4 nodes" in job.log
    assert "update_successors" not in job.answer  # Slurm returns the node once it is repaired


def test_a_job_continues_down_to_min_nodes() -> None:
    job = Job("--slurm.min_nodes", "2", "--slurm.restarts", "0")
    assert job.answer["watch_batch_host"] == ["d"] and job.environment[FEWER_NODES] == ""
    assert job.crash(nodes="a b c").answer["launch"] == [*"abc"] and job.answer["watch_batch_host"] == ["c"]
    assert "on 3 of 4 nodes, the island's batch is 25% smaller" in job.environment[FEWER_NODES]
    restarts.note_faulty_node(Path("outputs/bad-nodes"), "a", "damaged memory")
    assert job.crash().answer["launch"] == [*"bc"] and job.answer["update_successors"][1] == "ExcNodeList=a"
    assert job.crash(responding="a b").answer["exit"] == ["1"] and "needs 2 (slurm.min_nodes)" in job.log


@pytest.mark.parametrize("phase, command", [("", "exit"), ("guard", "give_up")])
def test_a_layout_that_fails_on_fewer_nodes_keeps_the_chain(phase: str, command: str) -> None:
    job = Job("--slurm.min_nodes", "3").crash(responding="a b c")
    assert list(job.end("fatal", "12 ranks cannot share the rows", phase).answer)[-1] == command


def test_nodes_that_the_layout_cannot_use_are_spares() -> None:
    job = Job("--slurm.min_nodes", "2", "--parallelism.data_parallel_replicate_degree", "8")
    assert job.crash(responding="a c d").answer["launch"] == [*"ac"]
    assert job.crash(responding="a d").answer["launch"] == [*"ad"]


def test_no_node_is_blamed_for_a_failed_test_or_for_an_old_fault() -> None:
    restarts.note_faulty_node(Path("outputs/bad-nodes"), "b", "repaired since")
    assert Job().crash(responding="c").answer["launch"] == [*"abcd"]


@pytest.mark.parametrize(
    "settings, counts",
    [
        ("", (4, 3, 2, 1)),
        ("--training.global_batch_size 128 --training.local_batch_size 8", (4, 2, 1)),
        ("--parallelism.data_parallel_shard_degree 16", (4,)),
        ("--semi_sync.method sync", (4,)),
        ("--data.sources []", (4, 3, 2, 1)),
    ],
)
def test_only_sizes_that_can_resume_are_used(settings: str, counts: tuple[int, ...]) -> None:
    config = load_config("trial.toml", ["--slurm.min_nodes", "1", *settings.split()]).config
    assert node_counts(config, nodes=4, ranks=4) == counts


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "settings, code, words",
    [
        ("--slurm.min_nodes 3", 0, "on 3 of 4 nodes, the island's batch is 25% smaller"),
        ("--slurm.min_nodes 2 --training.global_batch_size 128", 0, "keeps training.global_batch_size"),
        (
            "--slurm.min_nodes 3 --training.global_batch_size 128",
            2,
            "on 3 node(s), training.global_batch_size (128)",
        ),
        ("--slurm.min_nodes 5", 2, "more than the island's 4 nodes"),
        ("--slurm.min_nodes 3 --data.sources []", 0, "on 3 of 4 nodes"),
    ],
)
def test_submit_explains_or_refuses_min_nodes(settings: str, code: int, words: str, capsys) -> None:
    command = f"slurm submit trial.toml --site clariden --dry-run --slurm.nodes 4 {settings}"
    assert dispatch(command.split()) == code
    script, errors = capsys.readouterr()
    assert words in errors and ("\n#SBATCH --no-kill\n" in script) == (code == 0)


def test_jobs_without_progress_are_delayed_and_then_given_up() -> None:
    assert "update_successors" not in once().crash().answer  # the nodes may have been the cause
    assert once().crash().answer["update_successors"][1] == "StartTime=now+10minutes"
    assert once().crash(saved=5).answer["exit"] == ["1"]
    assert [once().crash().answer["exit"] for _ in range(2)] == [["1"]] * 2
    code, reason = once().crash().answer["give_up"]
    assert code == "1" and reason.startswith("3 jobs in a row have left no new checkpoint after step 5")
    assert "launch" in once().answer


def test_jobs_that_slurm_has_killed_count_too() -> None:
    assert ["launch" in Job().answer for _ in range(4)] == [True, True, True, False]


def test_a_missing_file_or_host_is_tried_again_later_and_not_for_ever() -> None:
    for minutes in (10, 20):
        answer = Job().end("fatal", "no corpus", "access").answer
        assert answer["update_successors"][1] == f"StartTime=now+{minutes}minutes"
    reason = "3 jobs in a row have left no new checkpoint after step 0: no corpus"
    assert Job().end("fatal", "no corpus", "access").answer["give_up"] == ["2", reason]


def test_jobs_that_only_waited_are_not_counted_between_crashes() -> None:
    once().crash()
    assert [delay(Job(job=str(number)).wait()) for number in range(3)] == [10] * 3
    once().crash()
    assert "give_up" in Job().end("resume", "the job ends", "start-up").answer


@pytest.mark.ci
def test_a_job_that_cannot_join_outlasts_days_however_short_it_is() -> None:
    hour = {"end": str(BEGIN + 3600)}
    assert Job(**hour).wait(after_s=1500).answer["requeue_job"] == ["75"]
    assert Job(**hour).wait(after_s=3400, warned="1").answer["requeue_job"] == ["75"]
    assert sum(delay(Job(**hour).wait(after_s=20)) for _ in range(MAX_HUB_WAITS - 2)) > 5 * 24 * 60
    assert "requeue_job" not in Job(**hour).wait().answer


def test_a_job_that_can_neither_join_nor_requeue_tries_again_in_its_allocation() -> None:
    answer = Job().wait(after_s=3600).answer
    assert answer["pause"] == ["0"] and "exit" not in answer


def test_an_island_that_trained_before_it_had_to_wait_has_not_only_waited() -> None:
    assert "requeue_job" not in Job().end("resume", "alone", "membership wait", saved=5).answer


@pytest.mark.ci
def test_a_job_outlasts_days_without_the_hub_however_short_it_is() -> None:
    minutes = []
    for _ in range(MAX_HUB_WAITS):
        job = Job(end=str(BEGIN + 900)).wait(HUB_DOWN, after_s=600, cause=HUB)
        assert "the hub is down" in job.log and HUB_DOWN in job.log
        minutes.append(
            int(job.answer["requeue_job"][1].removeprefix("StartTime=now+").removesuffix("minutes"))
        )
    assert minutes[:6] == [10, 20, 40, 80, 160, 160] and sum(minutes) > 5 * 24 * 60
    job = Job().wait(HUB_DOWN, cause=HUB)
    assert "requeue_job" not in job.answer and "check transport.urls" in job.log
    assert "requeue_job" in Job(job="8").wait(HUB_DOWN, cause=HUB).answer


def delay(job: Job) -> int:
    """Return the minutes by which the job has put itself off."""
    assert job.answer["requeue_job"][0] == "75" and "give_up" not in job.answer
    return int(job.answer["requeue_job"][1].removeprefix("StartTime=now+").removesuffix("minutes"))


@pytest.mark.parametrize(
    "ending",
    [
        {"phase": "membership wait", "cause": HUB},
        {"phase": "offer", "cause": HUB, "saved": 9},
        {"phase": NEVER_MERGED, "saved": 9},
    ],
)
def test_an_unmerged_island_is_restarted_and_then_gives_up_its_nodes(ending: dict) -> None:
    job = Job(tries="1").end("resume", "no merge", UNMERGED, saved=5)
    assert job.answer["launch"] == [*"abcd"] and "requeue_job" not in job.answer
    assert delay(job.end("resume", "still none", **ending)) == 10
    assert "launch" in Job(tries="1").answer


def test_an_unmerged_island_that_may_not_restart_is_requeued_unless_its_time_is_up() -> None:
    assert delay(once().end("resume", "no merge", UNMERGED, saved=5)) == 10
    answer = Job().end("resume", "no merge", UNMERGED, saved=6, after_s=DAY - 600).answer
    assert answer["exit"] == ["75"] and not {"launch", "requeue_job"} & answer.keys()


@pytest.mark.ci
def test_checkpoints_of_unmerged_work_do_not_lift_the_limit_on_requeues() -> None:
    steps = range(1, MAX_HUB_WAITS + 1)
    minutes = [delay(Job().end("resume", "no merge", NEVER_MERGED, saved=step)) for step in steps]
    assert minutes[:6] == [10, 20, 40, 80, 160, 160]
    answer = Job().end("resume", "no merge", NEVER_MERGED, saved=99).answer
    assert answer["exit"] == ["75"] and not {"requeue_job", "give_up", "cancel_successors"} & answer.keys()


def test_the_delays_start_over_once_work_has_been_merged() -> None:
    assert [delay(Job().end("resume", "", NEVER_MERGED, saved=step)) for step in (1, 2)] == [10, 20]
    job = Job().end("resume", "", UNMERGED, saved=3)
    assert delay(job.end("resume", "", NEVER_MERGED, saved=4)) == 10


def test_a_refusal_by_the_hub_cancels_the_chain_only_of_an_island_that_never_trained() -> None:
    assert Job().end("fatal", "wrong token", cause=HUB).answer["give_up"] == ["2", "wrong token"]
    Job().end("resume", "the time is up", "inner step", saved=5)
    assert [delay(Job().end("fatal", "wrong token", cause=HUB)) for _ in range(4)] == [10, 20, 40, 80]
    assert "give_up" in Job().end("fatal", "out of memory").answer


def test_a_job_that_cannot_requeue_spreads_its_attempts_over_its_walltime() -> None:
    job = Job().wait(HUB_DOWN, cause=HUB, after_s=28)
    assert list(job.answer).index("requeue_job") < list(job.answer).index("pause")
    assert job.answer["pause"] == [str(DAY // MAX_HUB_WAITS - 28)]


def test_a_job_that_requeues_itself_continues_if_its_time_ends_while_the_hub_is_down() -> None:
    assert Job(requeue="yes").wait(HUB_DOWN, cause=HUB, warned="1").answer["requeue_job"] == ["75"]


@pytest.mark.parametrize(
    "settings, limit_s",
    [
        ("", 3600),
        ("--comm.train_timeout_seconds 100", 1800),
        ("--comm.init_timeout_seconds 2000", 4000),
        ("--island.stuck_after_s 0", 0),
        ('--data.sources [{"path":"new","prepare_from":"bundled:kjv"}]', 0),
    ],
)
def test_the_limit_of_a_start_up_follows_the_timeouts(settings: str, limit_s: int) -> None:
    assert Job(*settings.split()).environment["start_up_s"] == str(limit_s)


@pytest.mark.ci
def test_a_start_up_that_must_verify_a_corpus_has_no_limit() -> None:
    Path("text.txt").write_text("In the beginning was the word. " * 100)
    prepare([Path("text.txt")], "bundled:bpe2048", 64, Path("original"))
    shutil.copytree("original", "corpus", copy_function=shutil.copy)
    assert Job().environment["start_up_s"] == "0"
    assert Job("--data.sources", '[{"path":"original"}]').environment["start_up_s"] == "3600"


def test_a_job_that_is_refused_leaves_the_other_chain_alone() -> None:
    ISLAND.mkdir(parents=True)
    for beat in range(1, 5):
        job = Job()
        (ISLAND / "lease.json").write_text(json.dumps({"incarnation": "6-1", "job": "6 of here"}))
        os.utime(ISLAND / "lease.json", (beat, beat))
        assert job.crash().answer["exit"] == ["2"] and "another job trains this island" in job.log
    assert Job().answer["check_lease_holder"] == ["6", "6-1"]
    assert Job(cluster="elsewhere").answer["check_lease_holder"] == []


def test_a_job_that_cannot_be_counted_does_not_train() -> None:
    """What is written to a full disk may be lost without an error, as it is here."""
    ISLAND.mkdir(parents=True)
    (ISLAND / "starts").symlink_to("/dev/null")
    answer = Job().answer
    assert answer["wait_for_files"] == [f"cannot write to {ISLAND}/starts"] and "launch" not in answer


@pytest.mark.parametrize(
    "file, command",
    [("trail.toml", "give_up"), ("{}/trail.toml", "give_up"), ("/not/mounted/trial.toml", "wait_for_files")],
)
def test_only_a_missing_file_system_is_waited_for(file: str, command: str, tmp_path: Path) -> None:
    assert list(Job(file=file.format(tmp_path)).answer) == [command]


def test_only_a_crash_that_ends_the_job_is_reported() -> None:
    assert "exited with 137" in once().crash(code="137").answer[CRASHED][0]
    assert CRASHED not in Job().crash(saved=1).answer | Job().end("resume", saved=2).answer


# ---- slurm.backfill ----------------------------------------------------------------------------------------------------

HOUR = 3600


def in_gap(*settings: str, gap_s: int = HOUR, **values: str) -> Job:
    """A gap job that has asked for a day on four nodes, and for at least half an hour."""
    values = {"gap": "yes", "requeue": "yes"} | values
    return Job("--slurm.nodes", "4", *settings, end=str(BEGIN + gap_s), backfill_s=f"{DAY} 1800", **values)


def test_a_script_from_before_1_0_ends_its_chain_with_the_remedy() -> None:
    ((command, code, reason),) = decide({"job": "7", "state": ""}, [], BEGIN)
    assert (command, code) == ("give_up", "2") and "`slurm submit` again" in reason


@pytest.mark.parametrize("gap_s", [7 * HOUR, DAY])
def test_the_gap_job_requeues_itself_however_much_time_it_has_had(gap_s: int) -> None:
    for step in range(1, 6):
        assert in_gap(gap_s=gap_s).end("resume", saved=step).answer["requeue_job"] == ["75"]


@pytest.mark.parametrize("state", ["resume", "running"])
def test_a_gap_job_that_the_chain_displaces_has_not_failed(state: str) -> None:
    for _ in range(5):
        answer = in_gap().end(state, warned="1", displaced="1").answer
        assert len(answer["requeue_job"]) == 1 and "give_up" not in answer


def test_the_gap_job_and_the_chain_wait_for_a_correction_together() -> None:
    Job(job="8").end("resume", "why", ALL_REJECTED, saved=40)
    gap = in_gap()
    assert gap.environment[AWAITS_CORRECTION]
    assert "update_successors" not in gap.end("resume", "why", ALL_REJECTED).answer
    assert Job(job="8").environment[AWAITS_CORRECTION]


@pytest.mark.parametrize("how", ["terminated", "drained"])
def test_a_short_job_that_is_cancelled_or_drained_stays_away(how: str) -> None:
    assert "requeue_job" not in in_gap().end("resume", saved=1, warned="1", **{how: "1"}).answer


@pytest.mark.parametrize("state", ["resume", "running", "fatal"])
def test_gaps_without_a_checkpoint_ask_for_more_time_and_do_not_stop_the_chain(state: str) -> None:
    for _ in range(5):
        job = in_gap()
        if state == "fatal":
            with pytest.raises(UserError) as refusal:
                Walltime(WalltimeConfig(minutes=1, margin_s=100), ISLAND, {})
            answer = job.fail(refusal.value, after_s=HOUR - 100, warned="1").answer
        else:
            answer = job.end(state, after_s=HOUR - 100, warned="1").answer
        assert answer["requeue_job"][1:] == ["TimeMin=120"] and "give_up" not in answer


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_another_release_never_cancels_the_chain(has_checkpoint: bool) -> None:
    if has_checkpoint:
        Job().end("resume", saved=10)
    error = other_release(UNNUMBERED, "", here="island 0", there="island 1")
    for _ in range(5):  # more than the tries of a chain
        job = Job().fail(error)
        assert "requeue_job" in job.answer and "upgrade island 1" in job.log
        assert not {"give_up", "cancel_successors"} & job.answer.keys()


def test_crashes_of_the_gap_job_neither_delay_the_chain_nor_count_against_it() -> None:
    ends = [in_gap("--slurm.restarts", "0").crash().answer for _ in range(3)]
    assert ["give_up" in end for end in ends] == [False, False, True]
    assert not any("update_successors" in end for end in ends)
    in_gap("--slurm.restarts", "0").crash()
    assert "launch" in Job(job="8", tries="1").answer


@pytest.mark.parametrize("left", ["a b", "a b c"])
def test_a_job_gives_back_the_nodes_that_do_not_fit_or_keeps_them_as_spares(left: str) -> None:
    batch = ("--training.local_batch_size", "1", "--training.global_batch_size", "16")
    job = in_gap("--slurm.min_nodes", "2", *batch, nodes="a b c")
    assert job.answer["shrink_job"] == ["2"] and "launch" not in job.answer
    assert job._ask(nodes=left).answer["launch"] == ["a", "b"]
    assert job.environment[FEWER_NODES].startswith("on 2 of 4 nodes")
