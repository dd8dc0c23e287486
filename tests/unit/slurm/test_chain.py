"""Repeating `slurm submit` makes the queue match the file. Slurm is a list of jobs here; see also tests/slurm."""

import json
import os
import re
import shutil
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.data.reading import samples
from torchtitan_diloco.data.reading.samples import StandIn, open_sources
from torchtitan_diloco.data.site import due_sources
from torchtitan_diloco.slurm import chain, client, queue, queued_scripts, restarts
from torchtitan_diloco.slurm.publishing import publish_options

RUN = """
model = { name = "llama3", n_layers = 1 }
job.require_hf_export = false
transport = { kind = "hub", urls = ["https://hub.test:1"] }
slurm.nodes = 1
"""
FOLDER = Path("outputs/run/island-0")
OTHER_PORT = ("hub.test:1", "hub.test:2")
TWO_NODES = ("nodes = 1", "nodes = 2")
EXCLUSIVE = ("nodes = 1", 'nodes = 1\nslurm.directives = ["--exclusive"]')
"""An edit that Slurm cannot apply to a queued job."""
TRIAL = 999
BACKFILL = ("--slurm.backfill", "--slurm.time=1:00:00", "--slurm.time_min=30")


@dataclass
class Entry:
    script: str
    state: str = "PENDING"
    why: str = "Dependency"
    options: tuple[str, ...] = ()
    folder: Path = Path()
    signals: int = 0


class Slurm:
    """Answers the calls of `client`. It accepts ``limit`` jobs, and none while it has a ``refusal``.

    It refuses to set the ``fixed`` field, and gives a trial job the reason ``verdict``, which may depend on its script.
    """

    def __init__(self, capsys):
        self.jobs = {}
        self.limit = 99
        self.refusal = ""
        self.last = 0
        self.updates = []
        self.fixed = "TimeLimit=9:00:00"
        self.trial = None
        self.verdict = "Priority"
        self.accounting = "accounting_storage/slurmdbd"
        self._capsys = capsys

    def call(self, command, given="", environment=None):
        name, *words = command
        return subprocess.CompletedProcess(command, 0, getattr(self, name)(words, given) or "")

    def sbatch(self, words, script):
        if self.refusal or len(self.jobs) >= self.limit:
            raise client.Refused(f"sbatch failed: {self.refusal or 'QOSMaxSubmitJobPerUserLimit'}")
        if "--job-name=diloco-trial" in script:
            self.trial = script
            self.jobs[TRIAL] = Entry(
                script, why=self.verdict(script) if callable(self.verdict) else self.verdict
            )
            return str(TRIAL)
        self.last += 1
        self.jobs[self.last] = Entry(script, options=tuple(words), folder=Path.cwd())
        return str(self.last)

    def squeue(self, words, _):
        if words[-1] == "%A|%Z":
            return "\n".join(f"{number}|{job.folder}" for number, job in self.jobs.items())
        names = {number: re.search("--job-name=(.*)", job.script)[1] for number, job in self.jobs.items()}
        return "\n".join(f"{n}|{names[n]}|{job.state}|1:00|{job.why}|N/A" for n, job in self.jobs.items())

    def scontrol(self, words, _):
        if words == ["show", "config"]:
            return f"AccountingStorageType   = {self.accounting}"
        if words[0] != "update":
            return self.jobs[int(words[2])].script
        if self.refusal or self.fixed in words:
            raise client.Refused("scontrol failed: Access/permission denied")
        self.updates.append(" ".join(words[1:]))
        return ""

    def scancel(self, words, _):
        numbers = [int(word) for word in words if word.isdigit()]
        for number in numbers:
            if number not in self.jobs or ("--batch" in words and self.jobs[number].state == "COMPLETING"):
                raise client.Refused(
                    f"scancel failed: Kill job error on job id {number}: Invalid job id specified"
                )
            if "--batch" in words:
                self.jobs[number].signals += 1
            elif "--state=PENDING" not in words or self.jobs[number].state == "PENDING":
                del self.jobs[number]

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
    Path("sites/bare.toml").write_text("gpus_per_node = 1\nexclusive = false\n")
    slurm = Slurm(capsys)
    monkeypatch.setattr(client, "_call", slurm.call)
    for module in (chain, client, queue, chain):
        monkeypatch.setattr(module, "POLL_S", 0)
    slurm.submit()
    return slurm


def edit(old, new):
    Path("run.toml").write_text(Path("run.toml").read_text().replace(old, new))


def test_the_chain_waits_for_the_preparation_and_stays_back_after_a_failure(slurm, capsys):
    def prepare(*options):
        assert dispatch(["data", "prepare", "run.toml", "--site=bare", "--island=0", *options]) == 0
        return "".join(capsys.readouterr())

    Path("notes.txt").write_text("In the beginning was the word. " * 2000)
    edit(
        "slurm.nodes",
        'training.seq_len = 16\ndata.sources = [{ path = "notes", prepare_from = "notes.txt" }]\nslurm.nodes',
    )
    assert "job 4 prepares" in prepare("--submit") and "already" in prepare("--submit")
    slurm.submit("--chain", "4", *BACKFILL)
    assert slurm.updates[-3:] == [f"JobId={job} Dependency=afterok:4,singleton" for job in (1, 2, 3)]
    assert "--dependency=afterok:4,singleton" in slurm.jobs[5].options
    assert "--dependency=afterok:4" in slurm.jobs[6].options  # the gap job

    del slurm.jobs[4]
    (FOLDER / "logs/prepare.log").write_text("error: the disk is full\n")
    slurm.jobs[1].why = "DependencyNeverSatisfied"
    assert "the disk is full" in slurm.submit(code=2)
    assert dispatch(["slurm", "status", "run.toml"]) == 0 and "the disk is full" in capsys.readouterr().out

    assert "notes is ready" in prepare() and "notes is ready" in prepare("--submit")
    slurm.submit()
    assert "JobId=1 Dependency=singleton" in slurm.updates


LATER = """training.seq_len = 16
data.sources = [
    { path = "notes", prepare_from = "notes.txt", weight = 1 },
    { path = "math", prepare_from = "math.jsonl", weight = 0 },
]
slurm.nodes"""


@pytest.fixture
def prepare_later(slurm, capsys):
    """Runs `data prepare` for a file with a source for now and one for later."""

    def prepare(*options, code=0):
        assert dispatch(["data", "prepare", "run.toml", "--site=bare", "--island=0", *options]) == code
        return "".join(capsys.readouterr())

    Path("notes.txt").write_text("In the beginning was the word. " * 2000)
    Path("math.jsonl").write_text('{"text": "One and one are two."}\n' * 2000)
    edit("slurm.nodes", LATER)
    return prepare


def test_the_chain_waits_only_for_the_data_that_it_needs_now(slurm, prepare_later, capsys):
    printed = prepare_later("--submit")
    assert "job 4 prepares the data, and" in printed and "job 5 prepares the data for later" in printed
    assert "--only=now" in slurm.jobs[4].script and "--only=later" in slurm.jobs[5].script
    slurm.submit()
    assert slurm.updates[-1] == "JobId=3 Dependency=afterok:4,singleton"

    prepare_later("--only=now")
    assert Path("notes").exists() and not Path("math").exists()
    del slurm.jobs[4], slurm.jobs[5]
    (FOLDER / "logs/prepare-later.log").write_text("error: the disk is full\n")
    assert "waits for" not in slurm.submit()
    assert dispatch(["slurm", "status", "run.toml"]) == 0 and "the disk is full" in capsys.readouterr().out
    assert "math is ready" in prepare_later("--only=later")
    assert dispatch(["slurm", "status", "run.toml"]) == 0 and "later" not in capsys.readouterr().out


def test_broken_data_for_later_stops_neither_the_commands_nor_a_job(slurm, prepare_later, monkeypatch):
    sound = Path("math.jsonl").read_text()
    Path("math.jsonl").write_text(sound.replace("text", "body"))
    assert "notes is ready" in prepare_later(code=2)
    assert "does not hold up the training" in prepare_later("--submit")
    assert "waits for" not in slurm.submit() and list(slurm.jobs) == [1, 2, 3]

    Path("math.jsonl").write_text(sound)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    opened = open_sources(for_island(load_config("run.toml").config, 0))
    assert len(opened["notes"]) and isinstance(opened["math"], StandIn) and not Path("math").exists()


def reach(phase, tokens):
    """Give the source for later a stage at 1,000 tokens, and let the island's last job have ended like this."""
    stage = "stages = [{ at_tokens = 1000, weights = { notes = 1, math = 1 } }]"
    edit("slurm.nodes", f'training.tokens = "1M"\n{stage}\nslurm.nodes')
    (FOLDER / "state.json").write_text(json.dumps({"state": "resume", "step": 5, "phase": phase}))
    EventLog(0).start().event("budget", tokens=tokens, merged=tokens).write(FOLDER.parent)


ENDS = [("", 999, False), ("", 1000, True), ("missing_source", 0, True)]
"""The arguments of `reach`, and whether the source is then due."""


@pytest.mark.parametrize("phase, tokens, is_due", ENDS)
def test_a_job_prepares_an_optional_source_only_once_it_is_due(
    prepare_later, monkeypatch, phase, tokens, is_due
):
    reach(phase, tokens)
    monkeypatch.setattr(due_sources, "SMALL_BYTES", 1000)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    opened = open_sources(for_island(load_config("run.toml").config, 0))
    assert len(opened["notes"]) and bool(len(opened["math"])) == Path("math").exists() == is_due


def test_unfinished_data_for_later_does_not_keep_a_job_from_restoring_a_source_in_use(
    prepare_later, monkeypatch
):
    reach("", 1000)
    prepare_later()
    config = for_island(load_config("run.toml").config, 0)
    known = samples.identities(config, open_sources(config))
    monkeypatch.setattr(samples, "spare_sources", lambda config: {"math": known["math"]})
    shutil.rmtree("math")
    (FOLDER / "preparing-later").touch()
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    assert not isinstance(open_sources(config)["math"], StandIn)


@pytest.mark.parametrize("phase, tokens, waits", ENDS)
def test_the_chain_waits_for_an_optional_source_that_the_run_reads_by_now(
    slurm, prepare_later, phase, tokens, waits
):
    prepare_later("--only=now")
    reach(phase, tokens)
    assert ("makes the chain wait" in prepare_later("--submit")) == waits


@pytest.mark.parametrize(
    "source, begun",
    [
        ('path = "data/web"', "data/web/"),
        ('path = "data/web.bin"', "data/.web.bin.Ab3dE9"),
        ('path = "data/web/*.bin"', "data/web/"),
        ('path = "data/web", prepare_from = "raw"', "raw/"),
    ],
)
def test_a_corpus_that_nothing_will_supply_is_refused_until_its_copy_begins(slurm, source, begun):
    Path("data/other").mkdir(parents=True)
    edit("slurm.nodes", f"data.sources = [{{ {source} }}]\nslurm.nodes")
    assert "would fail after its wait" in slurm.submit(code=2)
    assert "does not exist" in slurm.submit("--dry-run")
    slurm.submit("--slurm.setup=tar xf corpus.tar data/web.bin data/web/*.bin raw")
    Path(begun).mkdir() if begun.endswith("/") else Path(begun).touch()
    slurm.submit()


@pytest.mark.parametrize(
    "variables, calls",
    [
        ({}, "requeue 4\n"),
        ({"SLURM_ARRAY_JOB_ID": "4", "SLURM_ARRAY_TASK_ID": "7"}, "requeue 4_7\n"),
        ({"SLURM_RESTART_COUNT": "10"}, ""),
    ],
)
def test_a_preparation_requeues_itself_before_its_walltime_ends(slurm, variables, calls):
    Path("notes.txt").touch()
    edit("slurm.nodes", 'data.sources = [{ path = "notes", prepare_from = "notes.txt" }]\nslurm.nodes')
    python = Path("warned-python").absolute()
    python.write_text('#!/bin/bash\nkill -USR1 "$PPID"; sleep 0.3; exit 3')
    python.chmod(0o755)
    options = [
        "--site=bare",
        "--island=0",
        "--submit",
        f"--slurm.python={python}",
        "--slurm.setup=scontrol() { echo $*; }",
    ]
    assert dispatch(["data", "prepare", "run.toml", *options]) == 0
    script = slurm.jobs[4].script
    assert "#SBATCH --signal=B:USR1@" in script
    environment = os.environ | {"SLURM_JOB_ID": "4"} | variables
    ended = subprocess.run(
        ["bash", "-c", script], env=environment, capture_output=True, text=True, check=False
    )
    assert (ended.returncode, ended.stdout) == (3, calls), ended.stderr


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
    edit(*EXCLUSIVE)
    said = slurm.submit("--chain", "1")
    assert "differed in --cpus-per-task, --exclusive, slurm.directives" in said
    assert "job 1 is running, and still differs in --cpus-per-task, --exclusive" in said
    assert list(slurm.jobs) == [1, 4, 5]
    assert all("#SBATCH --exclusive\n" in slurm.jobs[number].script for number in (4, 5))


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


def test_another_walltime_keeps_the_jobs_unless_slurm_refuses_the_update(slurm):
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
    assert "job 1 had requeued itself with a delay" in slurm.submit() and slurm.updates == [
        f"JobId=1 {chain.SOON}"
    ]


def test_a_running_job_learns_that_the_run_has_another_length(slurm):
    slurm.start(1)
    edit(*OTHER_PORT)
    slurm.submit()
    assert not (FOLDER / "logs/1.extended").exists()
    edit("slurm.nodes", "training.steps = 99_999\nslurm.nodes")
    slurm.submit()
    assert (FOLDER / "logs/1.extended").exists()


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


@pytest.mark.parametrize(
    "option, fields",
    [
        ("--slurm.nodes=2", "NumNodes=2-2 NumTasks=2 NumCPUs=2"),
        ("--slurm.account=next", "Account=next"),
        ("--slurm.directives=--reservation=ours", "ReservationName=ours"),
    ],
)
def test_options_that_a_user_may_change_are_updated_in_place(slurm, option, fields):
    slurm.submit(option)
    assert list(slurm.jobs) == [1, 2, 3]
    assert slurm.updates == [f"JobId={number} {fields}" for number in (1, 2, 3)]


@pytest.mark.parametrize(
    "directive", ["--nice=5 --exclusive", '--comment="a b"', "-p other", "--exclude=./file"]
)
def test_an_option_that_scontrol_would_misread_replaces_the_jobs(slurm, directive):
    Path("file").write_text("n1")
    slurm.submit(f"--slurm.directives={directive}")
    assert list(slurm.jobs) == [4, 5, 6] and slurm.updates == []


def test_a_faulty_node_comes_and_goes_without_a_loss_of_place(slurm):
    restarts.note_faulty_node(Path("outputs/bad-nodes"), "n2", "GPU 0 has errors")
    slurm.submit()
    Path("outputs/bad-nodes/n2").unlink()
    slurm.submit()
    assert list(slurm.jobs) == [1, 2, 3]
    assert slurm.updates[::3] == ["JobId=1 ExcNodeList=n2", "JobId=1 ExcNodeList="]


@pytest.mark.parametrize("change", [TWO_NODES, EXCLUSIVE])
@pytest.mark.parametrize("verdict", ["PartitionConfig", "QOSMaxWallDurationPerJobLimit", "PartitionDown"])
def test_options_that_may_never_start_leave_the_chain(slurm, change, verdict):
    slurm.verdict = verdict
    edit(*change)
    assert verdict in slurm.submit(code=2)
    assert list(slurm.jobs) == [1, 2, 3] and slurm.updates == [] and not list(FOLDER.glob("logs/*.next"))
    assert "--dependency" not in slurm.trial, "it would be the job's reason"


@pytest.mark.parametrize(
    "verdict", ["QOSMaxJobsPerUserLimit", "AssocGrpNodeLimit", "ReqNodeNotAvail, Reserved"]
)
def test_options_that_only_have_to_wait_are_applied(slurm, verdict):
    slurm.verdict = verdict
    edit(*EXCLUSIVE)
    slurm.submit()
    assert list(slurm.jobs) == [4, 5, 6]


def test_a_full_queue_gets_its_last_job_back_after_ctrl_c(slurm, monkeypatch):
    slurm.limit = 3
    slurm.verdict = "None"
    monkeypatch.setattr(chain, "time", Mock(sleep=Mock(side_effect=KeyboardInterrupt)))
    with suppress(KeyboardInterrupt):
        dispatch(["slurm", "submit", "run.toml", "--site=bare", "--slurm.nodes=2"])
    assert list(slurm.jobs) == [1, 2, 4] and slurm.jobs[4].script == slurm.jobs[1].script


@pytest.mark.parametrize("verdict", ["PartitionNodeLimit", "PartitionDown", "PartitionInactive"])
def test_a_full_queue_gets_its_last_job_back_after_a_bad_edit(slurm, verdict):
    slurm.limit = 3
    slurm.verdict = verdict
    edit(*TWO_NODES)
    assert "job 4 takes the place of job 3" in slurm.submit(code=2)
    assert list(slurm.jobs) == [1, 2, 4] and slurm.jobs[4].script == slurm.jobs[1].script


def test_the_only_job_of_a_full_queue_is_not_given_up_for_a_trial(slurm):
    slurm.jobs = {1: slurm.jobs[1]}
    slurm.limit = 1
    assert "cannot tell now" in slurm.submit("--chain", "1", "--slurm.nodes", "2", code=2)
    slurm.submit("--chain", "1", "--slurm.time", "1:00:00")
    assert list(slurm.jobs) == [1] and slurm.updates == ["JobId=1 TimeLimit=1:00:00"]


def test_a_job_that_squeue_does_not_show_is_taken_back(slurm):
    slurm.jobs.clear()
    slurm.squeue = lambda *_: ""
    assert "does not show it, so it was cancelled" in slurm.submit(code=2) and not slurm.jobs


def after_the_first_listing(slurm, event):
    """Let ``event`` happen between the command's first sight of the jobs and its first scancel."""
    scancel = slurm.scancel

    def late(words, given):
        slurm.scancel = scancel
        event()
        return scancel(words, given)

    slurm.scancel = late


def test_drain_reaches_the_running_job_behind_a_completing_one(slurm):
    slurm.jobs[1].state = "COMPLETING"
    slurm.start(2)
    assert dispatch(["slurm", "drain", "run.toml"]) == 0
    assert list(slurm.jobs) == [2] and slurm.jobs[2].signals == 1


def test_drain_signals_a_job_that_starts_meanwhile_instead_of_killing_it(slurm):
    slurm.start(1)
    after_the_first_listing(slurm, lambda: (slurm.jobs.pop(1), slurm.start(2)))
    assert dispatch(["slurm", "drain", "run.toml"]) == 0
    assert list(slurm.jobs) == [2] and slurm.jobs[2].signals == 1 and (FOLDER / "logs/2.drained").exists()


def test_cancel_goes_on_after_a_job_that_has_ended_meanwhile(slurm):
    after_the_first_listing(slurm, lambda: slurm.jobs.pop(3))
    assert dispatch(["slurm", "cancel", "run.toml"]) == 0 and not slurm.jobs


def test_cancel_fails_if_jobs_remain(slurm, capsys):
    slurm.scancel = lambda *_: ""
    assert dispatch(["slurm", "cancel", "run.toml"]) == 2
    assert "`scancel 1 2 3`" in capsys.readouterr().err


def test_an_island_has_one_chain_from_whichever_folder(slurm, tmp_path, monkeypatch, capsys):
    Path("below").mkdir()
    monkeypatch.chdir("below")
    command = ["slurm", "submit", "../run.toml", "--site", "bare"]
    assert dispatch(command) == dispatch([*command, "--if-missing"]) == 2
    assert f"that were submitted in {tmp_path}, " in capsys.readouterr().err
    assert list(slurm.jobs) == [1, 2, 3] and not Path("outputs").exists()
    assert dispatch(["slurm", "cancel", "../run.toml"]) == 0 and not slurm.jobs


@pytest.mark.parametrize("port, code", [("hub.test:1", 2), ("hub.test:2", 0)])
def test_a_copy_of_the_file_is_the_same_island_only_with_the_same_hub(slurm, monkeypatch, port, code):
    shutil.copytree("sites", "copy/sites")
    Path("copy/run.toml").write_text(RUN.replace("hub.test:1", port))
    monkeypatch.chdir("copy")
    slurm.submit(code=code)
    assert dispatch(["slurm", "cancel", "run.toml"]) == code
    assert list(slurm.jobs) == [1, 2, 3]


def test_a_chain_on_another_cluster_of_the_site_is_found(slurm, monkeypatch):
    def call(command, given="", environment=None):
        if command[0] != "sbatch" and "--clusters=far" not in command:
            return subprocess.CompletedProcess(command, 0, "")
        return slurm.call([word for word in command if word != "--clusters=far"], given)

    slurm.jobs.clear()
    monkeypatch.setattr(client, "_call", call)
    for _ in range(2):
        slurm.submit("--slurm.directives=--clusters=far")
    assert list(slurm.jobs) == [4, 5, 6]
    assert dispatch(["slurm", "cancel", "run.toml"]) == 0 and not slurm.jobs


def test_two_runs_of_one_file_that_have_trained_go_on_apart(slurm, monkeypatch, capsys):
    (other := Path("other") / FOLDER).mkdir(parents=True)
    (other / "state.json").write_text('{"state": "resume", "step": 5}')
    monkeypatch.chdir("other")
    command = ["slurm", "submit", "../run.toml", "--site", "bare"]
    assert dispatch(command) == 2, "it would join the same hub"
    assert dispatch([*command, "--transport.urls", "https://hub.test:2"]) == 0 and len(slurm.jobs) == 4
    assert dispatch(["slurm", "cancel", "../run.toml"]) == 0 and list(slurm.jobs) == [1, 2, 3]
    assert "has jobs of this run too" in capsys.readouterr().err


def test_backfill_adds_one_gap_job_and_leaves_the_chain_its_place(slurm, capsys):
    slurm.submit(*BACKFILL)
    assert "gaps" not in slurm.submit(*BACKFILL) and list(slurm.jobs) == [1, 2, 3, 4]
    assert ["--time-min" in queued_scripts.options(job.script) for job in slurm.jobs.values()] == [0, 0, 0, 1]
    assert dispatch(["slurm", "status", "run.toml"]) == 0 and capsys.readouterr().out.count("for gaps") == 1
    slurm.start(1)
    slurm.submit(*BACKFILL, "--slurm.nodes=2")
    assert list(slurm.jobs) == [1, 2, 3, 5] and "--nodes=2" in slurm.jobs[5].script
    assert "--dependency=afterany:1,singleton" in slurm.jobs[5].options
    slurm.submit("--slurm.time=1:00:00")
    assert list(slurm.jobs) == [1, 2, 3]


def test_an_edit_lets_a_running_gap_job_end_and_queues_another(slurm):
    slurm.submit(*BACKFILL)
    slurm.start(4)
    edit(*OTHER_PORT)
    assert "job 4 keeps its settings until the end of its gap" in slurm.submit(*BACKFILL)
    slurm.submit(*BACKFILL)
    assert list(slurm.jobs) == [1, 2, 3, 4, 5] and (FOLDER / "logs/4.drained").exists()
    assert dispatch(["slurm", "drain", "run.toml"]) == 0
    assert list(slurm.jobs) == [4] and slurm.jobs[4].signals == 1


@pytest.mark.parametrize("command", ["cancel", "drain"])
def test_status_follows_the_commands_while_no_job_runs(slurm, capsys, command):
    def seen():
        capsys.readouterr()
        assert dispatch(["status", str(FOLDER.parent), "--json"]) == 0
        island = json.loads(capsys.readouterr().out)["islands"][0]
        return island["jobs_left"], island["is_paused"]

    log = EventLog(0, t=time.time() - 3600).start(method="diloco", sync_every=10, jobs_left=9)
    log.join().train(20).event("drain", reason="SIGUSR1", is_planned=True).write(FOLDER.parent)
    slurm.submit(*BACKFILL)
    assert seen() == (3, False), "the gap job does not count"
    assert dispatch(["slurm", command, "run.toml"]) == 0 and not slurm.jobs
    assert seen() == (0, True)
    log.incarnation = "1-1700000000"
    log.event("start", jobs_left=2).event("drain", reason="SIGTERM", is_planned=True).write(FOLDER.parent)
    assert seen() == (0, True), "job 1 was starting up, and has logged that in its grace period"
    slurm.submit("--chain", "2")
    assert seen() == (2, False)


def test_a_full_queue_keeps_the_chain_without_a_gap_job(slurm):
    slurm.limit = 3
    assert "no job for gaps" in slurm.submit(*BACKFILL) and len(slurm.jobs) == 3


@pytest.mark.parametrize("command, code", [("cancel", 2), ("drain", 2), ("status", 0)])
def test_stopping_fails_if_all_jobs_belong_to_another_folder(slurm, monkeypatch, capsys, command, code):
    (Path("old") / FOLDER).mkdir(parents=True)
    monkeypatch.chdir("old")
    assert dispatch(["slurm", command, "../run.toml"]) == code and list(slurm.jobs) == [1, 2, 3]
    assert ("nothing was stopped" in capsys.readouterr().err) == bool(code)


@pytest.mark.parametrize("key, field", [("partition", "Partition"), ("qos", "QOS")])
def test_another_queue_is_set_in_place_only_with_a_walltime(slurm, key, field):
    slurm.submit(f"--slurm.{key}=short")
    assert list(slurm.jobs) == [4, 5, 6] and slurm.updates == []
    slurm.submit(f"--slurm.{key}=long", "--slurm.time=1:00:00")
    assert list(slurm.jobs) == [4, 5, 6] and f"{field}=long" in slurm.updates[0]


def test_a_cluster_that_is_gone_concerns_only_the_island_that_noted_it(slurm, capsys):
    def squeue(words, given):
        if "--clusters=gone" in words:
            raise client.Refused("squeue failed: No cluster 'gone' known by database.")
        return Slurm.squeue(slurm, words, given)

    slurm.squeue = squeue
    note = Path("outputs/run/island-1/clusters")
    note.parent.mkdir()
    note.write_text("gone\n")
    slurm.submit()
    assert dispatch(["slurm", "status", "run.toml"]) == 2
    assert f"{note} names the cluster gone" in capsys.readouterr().err
    assert dispatch(["slurm", "cancel", "run.toml", "--island=0"]) == 0 and not slurm.jobs


@pytest.mark.parametrize(
    "option, variable, applies",
    [
        ("--gpus-per-node=4", "SBATCH_GRES=lscratch:100", True),
        ("--gpus-per-node=4", "SBATCH_GRES=lscratch:100,gpu:1", False),
        ("--gres=gpu:4", "SBATCH_GRES=lscratch:100", False),
        ("--gres=gpu:4", "SBATCH_GPUS_PER_NODE=1", False),
        ("--gres=lscratch:100", "SBATCH_GPUS_PER_NODE=1", True),
        ("--output=/dev/null", "SBATCH_ERROR=errors.log", True),
    ],
)
def test_a_variable_of_sbatch_applies_unless_it_conflicts_with_the_script(option, variable, applies):
    name, value = variable.split("=")
    assert (name in client.for_script(f"#SBATCH {option}\n", {name: value})) == applies


@pytest.mark.parametrize("state, code", [("SUSPENDED", 2), ("CONFIGURING", 0)])
def test_drain_fails_if_a_job_that_has_started_misses_the_signal(slurm, state, code):
    slurm.jobs = {1: Entry(slurm.jobs[1].script, state)}
    slurm.scancel = Mock(side_effect=client.Refused("scancel failed: Job is suspended"))
    assert dispatch(["slurm", "drain", "run.toml"]) == code


@pytest.mark.parametrize(
    "setting, warns",
    [
        ("--slurm.tries=4", True),
        ("--transport.urls=https://hub.test:1", True),
        ("--transport.urls=https://hub.test:2", False),
    ],
)
def test_a_second_chain_on_the_same_hub_is_reported_whatever_its_command_line(
    slurm, monkeypatch, capsys, setting, warns
):
    (other := Path("other") / FOLDER).mkdir(parents=True)
    (other / "state.json").write_text('{"state": "resume", "step": 5}')
    monkeypatch.chdir("other")
    assert dispatch(["slurm", "submit", "../run.toml", "--site=bare", setting]) == 0
    assert ("an island needs one chain" in capsys.readouterr().err) == warns


@pytest.mark.parametrize(
    "file, is_same",
    [
        ('transport.dir = "/spool"', True),
        ('transport.dir = "spool"', False),
        ('islands = [{ id = 0, lighthouse.address = "a:1" }]', True),
        ('islands = [{ id = 1, lighthouse.address = "a:1" }]', False),
        ('lighthouse.address = "a:1"\nsemi_sync.method = "none"', False),
    ],
)
def test_two_folders_share_a_run_only_through_a_place_that_the_island_uses(file, is_same):
    script = f"#!/bin/bash\nisland=0\nsettings=()\ncat >\"$config\" <<'END'\n{file}\nEND\n"
    assert queued_scripts.joins_same_run(script, script) == is_same


def test_the_trial_job_is_cancelled_although_squeue_fails(slurm):
    def squeue(words, given):
        if TRIAL in slurm.jobs:
            raise client.Refused("squeue failed: Unexpected message received")
        return Slurm.squeue(slurm, words, given)

    slurm.squeue = squeue
    slurm.submit("--slurm.nodes=2", code=2)
    assert slurm.trial and list(slurm.jobs) == [1, 2, 3]


def test_a_job_that_starts_before_it_is_replaced_is_reported(slurm):
    def scancel(words, given):
        if "--state=PENDING" in words:
            slurm.jobs[1].state = "RUNNING"
        return Slurm.scancel(slurm, words, given)

    slurm.scancel = scancel
    edit(*EXCLUSIVE)
    said = slurm.submit()
    assert "cancelled jobs 2, 3, which" in said and "warning: job 1 started meanwhile" in said


@pytest.mark.parametrize("clusters", ["a,b", "all", "ALL"])
@pytest.mark.parametrize("variable", ["", "SBATCH_CLUSTERS", "SLURM_CLUSTERS"])
def test_a_list_of_clusters_is_refused(slurm, monkeypatch, clusters, variable):
    if variable:
        monkeypatch.setenv(variable, clusters)
    directives = [] if variable else [f'--slurm.directives=["-M {clusters}"]']
    assert "name one cluster" in slurm.submit(*directives, code=2) and list(slurm.jobs) == [1, 2, 3]
    slurm.submit("--slurm.directives=--clusters=a", "--dry-run")


@pytest.mark.parametrize("is_noted", [True, False])
def test_a_chain_on_two_clusters_is_cancelled_without_other_jobs_of_the_same_id(slurm, monkeypatch, is_noted):
    """Release 0.9.0 has queued such chains."""
    ours = re.search("--job-name=(.*)", slurm.jobs[1].script)[1]
    queues = {"home": {}, "a": {1: ours, 2: ours}, "b": {1: "thesis", 2: ours}}
    if is_noted:
        (FOLDER / "clusters").write_text("a,b\n")
    else:
        monkeypatch.setenv("SLURM_CLUSTERS", "a,b")

    def call(command, given="", environment=None):
        named = re.findall(r"--clusters=(\S+)", " ".join(command)) or ["home" if is_noted else "a,b"]
        lines = []
        for cluster in named[0].split(","):
            if command[0] == "scancel":
                queues[cluster] = {n: name for n, name in queues[cluster].items() if str(n) not in command}
            lines += [f"CLUSTER: {cluster}"] * ("--noheader" not in command)
            lines += [f"{n}|{name}|PENDING|1:00|Priority|N/A" for n, name in queues[cluster].items()]
        return subprocess.CompletedProcess(command, 0, "\n".join(lines))

    monkeypatch.setattr(client, "_call", call)
    assert dispatch(["slurm", "cancel", "run.toml"]) == 0
    assert queues == {"home": {}, "a": {}, "b": {1: "thesis"}}


@pytest.mark.parametrize("how", ["passes", "no database", "stays"])
def test_an_invalid_account_counts_only_if_it_outlasts_the_backfill_scheduler(slurm, monkeypatch, how):
    slurm.verdict = "InvalidAccount"
    if how == "no database":
        slurm.accounting = "(null)"
    sleep = Mock()
    if how == "passes":
        sleep.side_effect = lambda _: sleep.call_count % 30 or setattr(slurm.jobs[TRIAL], "why", "Priority")
    monkeypatch.setattr(chain, "time", Mock(sleep=sleep))
    edited = slurm.submit("--slurm.time=3:00:00", code=2 * (how == "stays"))
    slurm.jobs.clear()
    monkeypatch.setattr(client, "submit_visible", lambda script: new_job(script, why="InvalidAccount"))
    for said in (edited, slurm.submit()):
        assert ("never start them (InvalidAccount); correct slurm.account" in said) == (how == "stays")
        assert "slurm.qos" not in said


def new_job(script, why):
    return replace(client.await_visible(client.submit(script), ""), why=why)


PUBLISHES = ("--checkpoint.enable", "--milestones.interval=500", "--milestones.command=true")
PUBLISHES += ("--semi_sync.method=none", "--transport.kind=gloo", "--slurm.time=24:00:00")


@pytest.mark.parametrize(
    "settings, needs, forbids, chosen",
    [
        ([], "--qos=project", "none", "--partition=acc --qos=project"),
        ([], "--gpus", "none", "--partition=acc --qos=project --cpus-per-task=4 --gpus-per-node=1"),
        (["--slurm.qos=huge"], "--qos", "huge", "--partition=acc --qos=project"),
        (["--slurm.publish_directives=-p cpu"], "-p cpu", "none", "-p cpu"),
        (["--slurm.publish_directives=-p cpu"], "--time=365", "none", "--time=365 -p cpu"),
        (["--slurm.publish_directives=-p cpu"], "--qos", "none", "--partition=acc --qos=project -p cpu"),
    ],
)
def test_the_publish_job_gets_the_most_modest_options_that_can_start(slurm, settings, needs, forbids, chosen):
    slurm.jobs.clear()
    Path("sites/bare.toml").write_text('partition = "acc"\nqos = "project"\n')
    slurm.verdict = lambda script: "Priority" if needs in script and forbids not in script else "QOSMinGRES"
    assert "warning" not in slurm.submit(*PUBLISHES, *settings)
    given = ["-p cpu"] * ("-p cpu" in chosen)
    assert publish_options(FOLDER / "logs", given) == chosen.split() and TRIAL not in slurm.jobs
    slurm.trial = None
    slurm.submit(*PUBLISHES, *settings)
    assert slurm.trial is None, "the answer is known"


@pytest.mark.parametrize("settings, code", [([], 0), (["--slurm.publish_directives=-p typo"], 2)])
def test_a_publish_job_that_cannot_start_is_reported_but_the_chain_is_queued(slurm, settings, code):
    slurm.jobs.clear()
    slurm.verdict = "PartitionConfig"
    assert "set slurm.publish_directives" in slurm.submit(*PUBLISHES, *settings, code=code)
    assert list(slurm.jobs) == [4, 5, 6]


def test_without_a_trial_the_publish_job_goes_where_the_training_job_is(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_PARTITION", "acc")
    monkeypatch.setenv("SLURM_JOB_QOS", "project")
    assert publish_options(tmp_path, ["--mem=1G"]) == ["--partition=acc", "--qos=project", "--mem=1G"]
    assert publish_options(tmp_path, ["-p cpu"]) == ["-p", "cpu"]
