"""Repeating `slurm submit` makes the queue match the file. Slurm is a list of jobs here; see also tests/slurm."""

import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.slurm import chain, client

RUN = """
model.name = "llama3"
transport = { kind = "hub", urls = ["https://hub.test:1"] }
slurm.nodes = 1
"""
FOLDER = Path("outputs/run/island-0")
OTHER_PORT = ("hub.test:1", "hub.test:2")
TWO_NODES = ("nodes = 1", "nodes = 2")


@dataclass
class Entry:
    script: str
    state: str = "PENDING"
    why: str = "Dependency"
    options: tuple[str, ...] = ()


class Slurm:
    """Answers the calls of `client`. It accepts ``limit`` jobs, and none while it has a ``refusal``."""

    def __init__(self, capsys):
        self.jobs = {}
        self.limit = 99
        self.refusal = ""
        self.last = 0
        self.updates = []
        self._capsys = capsys

    def call(self, command, given="", environment=None):
        name, *words = command
        return subprocess.CompletedProcess(command, 0, getattr(self, name)(words, given) or "")

    def sbatch(self, words, script):
        if self.refusal or len(self.jobs) >= self.limit:
            raise client.Refused(f"sbatch failed: {self.refusal or 'QOSMaxSubmitJobPerUserLimit'}")
        self.last += 1
        self.jobs[self.last] = Entry(script, options=tuple(words))
        return str(self.last)

    def squeue(self, words, _):
        names = {number: re.search("--job-name=(.*)", job.script)[1] for number, job in self.jobs.items()}
        return "\n".join(f"{n}|{names[n]}|{job.state}|1:00|{job.why}|N/A" for n, job in self.jobs.items())

    def scontrol(self, words, _):
        if words[0] != "update":
            return self.jobs[int(words[2])].script
        if self.refusal or words[2] == "TimeLimit=9:00:00":
            raise client.Refused("scontrol failed: Access/permission denied")
        self.updates.append(" ".join(words[1:]))
        return ""

    def scancel(self, words, _):
        for number in () if "--batch" in words else words:
            del self.jobs[int(number)]

    def submit(self, *options, code=0):
        assert dispatch(["slurm", "submit", "run.toml", "--site", "bare", "--chain", "3", *options]) == code
        return "".join(self._capsys.readouterr())

    def start(self, number):
        """Run a job's script until it has written the run's file, and return that file."""
        self.jobs[number].state = "RUNNING"
        Path("slurm_script").write_text(self.jobs[number].script)
        # The common part, which would launch the island, begins by calling this.
        Path("stop.sh").write_text("shopt() { exit; }")
        variables = {"SLURM_JOB_ID": str(number), "BASH_ENV": "stop.sh", "PATH": "/usr/bin:/bin"}
        subprocess.run(["bash", "slurm_script"], env=variables, check=True)
        return (FOLDER / f"logs/{number}.toml").read_text()


@pytest.fixture
def slurm(tmp_path, monkeypatch, capsys):
    """A queue with the jobs 1, 2 and 3 of run.toml."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    Path("run.toml").write_text(RUN)
    Path("sites").mkdir()
    Path("sites/bare.toml").write_text("gpus_per_node = 1\n")
    slurm = Slurm(capsys)
    monkeypatch.setattr(client, "_call", slurm.call)
    monkeypatch.setattr(chain, "POLL_S", 0)
    slurm.submit()
    return slurm


def edit(old, new):
    Path("run.toml").write_text(Path("run.toml").read_text().replace(old, new))


def test_a_repeated_command_only_fills_up_the_chain(slurm):
    assert "has jobs already (1, 2, 3); nothing was submitted" in slurm.submit()
    del slurm.jobs[1]
    slurm.start(2)
    assert "differ" not in slurm.submit() and list(slurm.jobs) == [2, 3, 4]
    slurm.submit("--chain", "1")
    assert list(slurm.jobs) == [2, 3, 4]
    slurm.submit("--add")
    assert list(slurm.jobs) == [2, 3, 4, 5, 6, 7]


def test_pending_jobs_take_an_edit_and_keep_their_place(slurm):
    slurm.start(1)
    edit(*OTHER_PORT)
    said = slurm.submit()
    assert "the pending jobs differed in transport.urls\nupdated jobs 2, 3," in said
    again = slurm.submit()
    assert "updated" not in again and list(slurm.jobs) == [1, 2, 3]
    assert all("job 1 is running, and still differs in transport.urls;" in each for each in (said, again))
    assert "hub.test:2" in slurm.start(2)
    assert "hub.test:2" in slurm.start(1), "after a requeue"
    assert "differ" not in slurm.submit()
    edit(*reversed(OTHER_PORT))
    slurm.submit()
    assert "hub.test:1" in slurm.start(3) and "hub.test:1" in slurm.start(2)


def test_an_override_reaches_pending_jobs_too(slurm):
    assert "differed in the settings on the command line" in slurm.submit("--training.steps", "77")
    assert "--training.steps 77" in (FOLDER / "logs/3.next").read_text()


@pytest.mark.parametrize("limit", [3, 99])
def test_other_sbatch_options_replace_the_pending_jobs(slurm, limit):
    slurm.limit = limit
    slurm.start(1)
    edit(*TWO_NODES)
    said = slurm.submit("--chain", "1")
    assert (
        "differed in --nodes, slurm.nodes" in said
        and "job 1 is running, and still differs in --nodes" in said
    )
    assert list(slurm.jobs) == [1, 4, 5]
    assert all("#SBATCH --nodes=2\n" in slurm.jobs[number].script for number in (4, 5))


def test_the_jobs_of_an_earlier_release_are_replaced(slurm):
    for job in slurm.jobs.values():
        job.script = re.sub(r"# After an edit.*?\nfi\n", "", job.script, flags=re.DOTALL)
    slurm.submit()
    assert list(slurm.jobs) == [4, 5, 6]


def test_a_job_does_not_take_the_script_of_an_earlier_job_with_its_id(slurm):
    edit(*OTHER_PORT)
    slurm.submit()
    slurm.start(1)
    slurm.jobs.clear()
    slurm.last = 0
    edit("hub.test:2", "hub.test:3")
    slurm.submit()
    assert "hub.test:3" in slurm.start(1) and "hub.test:3" in slurm.start(2)


def test_an_edit_that_slurm_refuses_leaves_the_chain(slurm):
    slurm.refusal = "Requested node configuration is not available"
    edit(*TWO_NODES)
    assert slurm.refusal in slurm.submit(code=2) and list(slurm.jobs) == [1, 2, 3]


def test_a_full_queue_is_no_error_for_a_chain_that_matches(slurm):
    slurm.limit = 3
    assert "warning: only 0 of 2 jobs" in slurm.submit("--chain", "5")


def test_a_script_that_slurm_does_not_show_is_reported(slurm):
    slurm.scontrol = lambda *_: ""
    assert "does not show the script of job 3" in slurm.submit() and list(slurm.jobs) == [1, 2, 3]


def test_if_missing_keeps_the_jobs_but_says_that_they_differ(slurm):
    edit(*OTHER_PORT)
    assert "these jobs differ in transport.urls" in slurm.submit("--if-missing")
    assert "hub.test:1" in slurm.start(1)


def test_a_job_that_would_requeue_itself_with_its_old_nodes_is_reported(slurm):
    slurm.jobs.clear()
    requeues = ("--slurm.requeue", "--chain", "1")
    slurm.submit(*requeues)
    slurm.start(4)
    edit(*TWO_NODES)
    assert "also when it requeues itself" in slurm.submit(*requeues) and list(slurm.jobs) == [4]


@pytest.mark.parametrize("options", [(), ("--if-missing",)])
def test_a_chain_is_queued_behind_a_drained_job_that_is_still_saving(slurm, options):
    slurm.start(1)
    assert dispatch(["slurm", "drain", "run.toml"]) == 0
    assert "waiting" not in slurm.submit(*options).replace("waiting cancelled", "")
    assert list(slurm.jobs) == [1, 4, 5, 6] and not (FOLDER / "stop").exists()
    assert "nothing was submitted" in slurm.submit(*options) and (FOLDER / "logs/1.drained").exists()
    del slurm.jobs[1]
    slurm.submit(*options)
    assert not (FOLDER / "logs/1.drained").exists()


def test_a_job_that_requeues_itself_does_not_start_beside_a_drained_one(slurm):
    slurm.start(1)
    assert dispatch(["slurm", "drain", "run.toml"]) == 0
    slurm.submit("--slurm.requeue", "--chain", "1")
    assert "--dependency=singleton" in slurm.jobs[4].options


def test_a_stop_file_of_the_users_does_not_hold_up_the_command(slurm):
    slurm.start(1)
    (FOLDER / "stop").touch()
    assert "has jobs already" in slurm.submit() and not (FOLDER / "stop").exists()


def test_a_shorter_walltime_keeps_the_jobs_and_a_longer_one_replaces_them(slurm):
    slurm.submit("--slurm.time", "5:00:00")
    numbers = list(slurm.jobs)
    slurm.start(numbers[0])
    slurm.updates.clear()
    slurm.submit("--slurm.time", "2:00:00")
    assert list(slurm.jobs) == numbers
    assert slurm.updates == [f"JobId={number} TimeLimit=2:00:00" for number in numbers[1:]]
    slurm.submit("--slurm.time", "9:00:00")
    assert list(slurm.jobs) == [numbers[0], numbers[-1] + 1, numbers[-1] + 2]


@pytest.mark.parametrize("repair", [lambda: edit(*OTHER_PORT), lambda: shutil.rmtree("outputs")])
def test_a_job_that_has_put_itself_off_starts_soon_after_a_repair(slurm, repair):
    slurm.jobs[1].why = "BeginTime"
    slurm.submit()
    assert slurm.updates == []
    repair()
    assert "job 1 had put itself off" in slurm.submit() and slurm.updates == [f"JobId=1 {chain.SOON}"]


def test_a_running_job_learns_that_the_run_has_another_length(slurm):
    slurm.start(1)
    edit(*OTHER_PORT)
    slurm.submit()
    assert not (FOLDER / "logs/1.extended").exists()
    edit("slurm.nodes", "training.steps = 99_999\nslurm.nodes")
    slurm.submit()
    assert (FOLDER / "logs/1.extended").exists()


@pytest.mark.parametrize("options", [(), ("--if-missing",)])
def test_a_chain_waits_for_a_drained_job_of_an_earlier_release(slurm, monkeypatch, options):
    slurm.jobs[1].script = slurm.jobs[1].script.replace("is_drained", "unknown")
    slurm.start(1)
    assert dispatch(["slurm", "drain", "run.toml"]) == 0
    assert "have not ended yet (1)" in slurm.submit(*options, code=2) and (FOLDER / "stop").exists()
    # Only this module's sleep, because other tests' threads may still call the real one.
    monkeypatch.setattr(chain, "time", Mock(wraps=chain.time, sleep=lambda _: slurm.jobs.clear()))
    assert "waiting for the end of job 1" in slurm.submit(*options)
    assert list(slurm.jobs) == [4, 5, 6] and not (FOLDER / "stop").exists()


def test_a_chain_follows_a_cancelled_job_that_is_completing(slurm):
    slurm.jobs = {1: Entry(slurm.jobs[1].script, "COMPLETING")}
    slurm.submit()
    assert list(slurm.jobs) == [1, 4, 5, 6]


@pytest.mark.parametrize("options", [(), ("--if-missing",)])
def test_a_deleted_run_folder_is_created_again(slurm, capsys, options):
    shutil.rmtree("outputs")
    assert dispatch(["slurm", "status", "run.toml"]) == 0
    assert "is missing, so its jobs cannot start" in capsys.readouterr().out
    assert "was missing, and is created again" in slurm.submit(*options)
    assert "hub.test:1" in slurm.start(1)
