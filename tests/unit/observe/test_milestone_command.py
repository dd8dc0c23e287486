"""`milestones.command` runs once for each new milestone, and never holds up whoever writes them."""

import errno
import os
import re
import shlex
import sys
import time
from contextlib import contextmanager
from unittest import mock

import pytest

from torchtitan_diloco import train
from torchtitan_diloco.config.schema.monitoring import MilestonesConfig
from torchtitan_diloco.observe import milestone_command, milestone_programs
from torchtitan_diloco.observe.milestone_command import following
from torchtitan_diloco.observe.milestone_publishers import Publisher
from torchtitan_diloco.store.exports import export_of
from torchtitan_diloco.store.milestone_progress import command_failure_in
from torchtitan_diloco.store.milestones import MilestoneWriter, list_milestones, set_aside_after

NOTE = 'echo "$DILOCO_MILESTONE_STEP" >> steps'
BLOCKED = f"{NOTE}; until [ -e go ]; do sleep 0.01; done"


class Folder:
    def __init__(self, home):
        self.home = home
        self.path = home / "a $(b) 'c" / "milestones"
        self.reports = []
        self.is_stopping = False

    def add(self, *steps):
        for step in steps:
            MilestoneWriter(self.path, interval=1, keep=2).offer(step, lambda folder: ({}, None, None))

    @contextmanager
    def following(self, script, by_hand=False, **settings):
        config = MilestonesConfig(command=["sh", "-c", script], **settings)
        publisher = Publisher(self.path, lambda: self.is_stopping)
        publisher.hides_gpus = True
        publisher.report = self.reports.append
        with following(config, publisher, by_hand=by_hand) as finish:
            yield lambda: finish(lambda: False)

    def steps(self):
        file = self.home / "steps"
        return file.read_text().split() if file.exists() else []

    def until_begun(self, step):
        deadline = time.monotonic() + 30
        while str(step) not in self.steps():
            assert time.monotonic() < deadline
            time.sleep(0.01)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(milestone_command, "POLL_S", 0.05)
    return Folder(tmp_path)


def test_it_gets_each_new_milestone_and_nothing_of_the_trainer(folder, monkeypatch):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    folder.add(1)
    with folder.following(f'{NOTE}; echo "$DILOCO_MILESTONE_PATH <$RANK$CUDA_VISIBLE_DEVICES>"') as finish:
        folder.add(2)
        finish()
    assert folder.steps() == ["2"] and not any(folder.reports)
    assert f"{folder.path}/step-2 <>\n" in (folder.path / "command.log").read_text()


def test_a_job_that_it_submits_inherits_nothing_of_the_training_job(folder, monkeypatch):
    sbatch = folder.home / "sbatch"
    sbatch.write_text("#!/bin/sh\nenv > submitted\n")
    sbatch.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder.home}:{os.environ['PATH']}")
    of_job = {"SLURM_JOB_ID", "SLURMD_NODENAME", "SRUN_CPUS_PER_TASK", "PMIX_RANK", "CUDA_VISIBLE_DEVICES"}
    of_job |= {"GROUP_RANK", "ROCR_VISIBLE_DEVICES"}
    for name in (*of_job, "SLURM_CONF", "GROUP_SCRATCH"):
        monkeypatch.setenv(name, "1")
    with folder.following("sbatch --wait score.sh") as finish:
        folder.add(1)
        finish()
    lines = set((folder.home / "submitted").read_text().splitlines())
    assert {"SLURM_CONF=1", "GROUP_SCRATCH=1", f"PATH={os.environ['PATH']}"} <= lines
    assert of_job.isdisjoint(line.partition("=")[0] for line in lines)


def test_in_a_job_without_a_trainer_it_keeps_to_that_jobs_gpus(folder, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    config = MilestonesConfig(command=["sh", "-c", "echo $CUDA_VISIBLE_DEVICES > steps"])
    with following(config, Publisher(folder.path)) as finish:
        folder.add(1)
        finish(lambda: False)
    assert folder.steps() == ["3"]


@pytest.mark.parametrize(
    "variables, waits",
    [
        ({"CUDA_VISIBLE_DEVICES": "0"}, True),
        ({"SLURM_JOB_ID": "1"}, True),
        ({"SLURM_JOB_ID": "1", "SLURM_GPUS_ON_NODE": "4"}, False),
        ({"GROUP_WORLD_SIZE": "2"}, False),
    ],
)
def test_no_gpu_node_of_a_cluster_waits_for_it(variables, waits):
    with mock.patch.dict(os.environ, variables, clear=True):
        assert train._waits_for_commands() == waits


def test_waiting_milestones_stay_up_to_a_limit_and_the_alert_names_the_others(folder):
    with folder.following(BLOCKED) as finish:
        folder.add(1)
        folder.until_begun(1)
        folder.add(*range(2, 20))
        kept = [one.step for one in list_milestones(folder.path)]
        assert kept[0] == 1 and len(kept) == 4
        (folder.home / "go").touch()
        finish()
    assert folder.steps() == list(map(str, kept))
    skipped = re.search("not run for step (.*), whose", folder.reports[0])[1].split(", ")
    assert sorted([*kept, *map(int, skipped)]) == list(range(1, 20))
    folder.add(20)
    assert len(list_milestones(folder.path)) == 2


def test_the_next_start_repeats_only_an_interrupted_command(folder):
    with folder.following(BLOCKED):
        folder.add(1)
        folder.until_begun(1)
    for _ in range(2):
        with folder.following(NOTE) as finish:
            finish()
    assert folder.steps() == ["1", "1"]
    assert "has yet to run to its end for step 1" in folder.reports[0] and folder.reports[1:] == ["", ""]


def test_a_command_that_exits_on_the_signal_of_a_stop_has_not_failed(folder):
    with folder.following(f"{BLOCKED}; exit 1") as finish:
        folder.add(1)
        folder.until_begun(1)
        folder.is_stopping = True
        (folder.home / "go").touch()
        finish()
    assert not command_failure_in(folder.path) and "has yet to run" in folder.reports[0]


@pytest.mark.parametrize("end, failure", [("[ -e once ] ||", ""), ("", "ended with code -10")])
def test_a_command_that_a_signal_ends_is_repeated_once(folder, end, failure):
    with folder.following(f"{NOTE}; {end} {{ touch once; kill -USR1 $$; }}") as finish:
        folder.add(1)
        finish()
    assert folder.steps() == ["1", "1"]
    assert failure in folder.reports[-1] if failure else not any(folder.reports)


def test_a_rollback_ends_the_command_and_the_next_one_learns_of_it(folder):
    script = f'echo "<$DILOCO_DISCARDED_STEPS>" >> told; {NOTE}; [ $DILOCO_MILESTONE_STEP != 5 ] || sleep 600'
    with folder.following(script) as finish:
        folder.add(5)
        folder.until_begun(5)
        set_aside_after(folder.path, 2)
        folder.add(3, 4)
        finish()
    assert (folder.home / "told").read_text().split() == ["<>", "<5>", "<>"] and not any(folder.reports)


def test_by_hand_it_repeats_the_newest_milestone_until_that_has_succeeded(folder):
    folder.add(1, 2)
    for script in (f"{NOTE}; exit 1", NOTE, NOTE):
        with folder.following(script, by_hand=True) as finish:
            finish()
    assert folder.steps() == ["2", "2"] and not folder.reports[-1]


def test_by_hand_it_tells_the_newest_milestone_once_what_a_rollback_has_discarded(folder):
    script = 'echo "$DILOCO_MILESTONE_STEP<$DILOCO_DISCARDED_STEPS>" >> steps'
    with folder.following(script) as finish:
        folder.add(1, 2)
        finish()
    set_aside_after(folder.path, 1)
    for _ in range(2):
        with folder.following(script, by_hand=True) as finish:
            finish()
    assert folder.steps() == ["1<>", "2<>", "1<2>"]


def test_two_processes_do_not_run_the_same_command(folder):
    with folder.following(BLOCKED) as first:
        folder.add(1)
        folder.until_begun(1)
        with folder.following(NOTE, by_hand=True) as second:
            (folder.home / "go").touch()
            second()
        first()
    assert folder.steps() == ["1"]


def test_without_flock_a_posix_lock_is_held_through_the_export_and_the_command(folder, exports, monkeypatch):
    monkeypatch.setattr("fcntl.flock", mock.Mock(side_effect=OSError(errno.ENOSYS, "as on Cray DVS")))
    rival = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    log = folder.path / "command.log"
    publish(folder, 1, script=f"{shlex.join([sys.executable, '-c', rival, str(log)])} || {NOTE}")
    assert folder.steps() == ["1"] and "BlockingIOError" in log.read_text()


def test_the_first_milestone_of_a_job_that_ends_at_once_is_not_forgotten(folder, monkeypatch):
    monkeypatch.setattr(milestone_command, "POLL_S", 30)
    with folder.following(NOTE):
        folder.add(1)
    with folder.following(NOTE) as finish:
        finish()
    assert folder.steps() == ["1"]


@pytest.mark.parametrize(
    "script, problem", [("exit 3", "ended with code 3"), ("sleep 60", "was killed after 0.2 s")]
)
def test_a_failure_is_an_alert_until_a_command_succeeds(folder, script, problem):
    with folder.following(script, timeout_s=0.2) as finish:
        folder.add(1)
        finish()
    assert problem in command_failure_in(folder.path) and set(folder.reports) == {
        command_failure_in(folder.path)
    }
    with folder.following(NOTE) as finish:
        folder.add(2)
        finish()
    assert folder.steps() == ["2"] and not folder.reports[-1] and not command_failure_in(folder.path)


@pytest.fixture
def exports(folder, monkeypatch):
    """The folder of the exports. A shell stands in for `export`, which fails while the file `full` exists."""

    def command(milestone):
        script = '[ ! -e full ] && mkdir "$1" && echo x >> exported'
        return ["sh", "-c", script, "sh", str(export_of(milestone))]

    monkeypatch.setattr(milestone_programs, "_export_command", command)
    return folder.path / "exports"


def publish(folder, *steps, script="true", by_hand=False):
    with folder.following(script, by_hand, export=True) as finish:
        folder.add(*steps)
        finish()


def contents(exports):
    return sorted(path.name for path in exports.iterdir()), (exports / "latest").resolve().name


def test_the_command_runs_after_the_export_and_is_told_its_folder(folder, exports):
    script = 'test -d "$1" -a "$2" = "$DILOCO_SCORES_PATH" && echo "$1:$DILOCO_EXPORT_PATH" > told'
    config = MilestonesConfig(export=True, command=["sh", "-c", script, "sh", "{export}/.", "{scores}"])
    with following(config, Publisher(folder.path)) as finish:
        folder.add(1)
        finish(lambda: False)
    assert (folder.home / "told").read_text() == f"{exports}/step-1/.:{exports}/step-1\n"


def test_exports_are_pruned_with_their_milestones(folder, exports):
    for step in range(1, 7):
        publish(folder, step)
    kept = [one.path.name for one in list_milestones(folder.path)]
    assert len(kept) == 2 and contents(exports) == (["latest", *kept], "step-6")


def test_a_rollback_takes_back_its_exports_at_once(folder, exports):
    publish(folder, 1, 2)
    set_aside_after(folder.path, 1)
    publish(folder)
    assert contents(exports) == (["latest", "step-1"], "step-1")
    set_aside_after(folder.path, 0)
    publish(folder)
    assert not any(exports.iterdir())


def test_another_history_gets_its_own_export_of_the_same_step(folder, exports):
    publish(folder, 1, 2)
    (exports / "step-2/spiked").touch()
    set_aside_after(folder.path, 1)
    folder.add(2)
    publish(folder)
    assert contents(exports)[1] == "step-2" and not (exports / "step-2/spiked").exists()


def test_the_export_of_a_damaged_milestone_stays(folder, exports):
    publish(folder, 1, 2)
    (folder.path / "step-2/milestone.json").unlink()
    publish(folder)
    assert contents(exports) == (["latest", "step-1", "step-2"], "step-2")


def test_a_failed_export_raises_the_alert_and_skips_the_command(folder, exports):
    publish(folder, 1, script=NOTE)
    (folder.home / "full").touch()
    (exports / ".step-2.preparing-of-a-killed-export").mkdir()
    publish(folder, 2, script=NOTE)
    assert "the export ended with code 1 at step 2" in command_failure_in(folder.path)
    assert folder.steps() == ["1"] and contents(exports) == (["latest", "step-1"], "step-1")
    (folder.home / "full").unlink()
    publish(folder, script=NOTE, by_hand=True)
    assert folder.steps() == ["1", "2"] and not command_failure_in(folder.path)


def test_failed_exports_leave_the_latest_in_place_until_a_rollback_discards_it(folder, exports):
    publish(folder, 1, 2)
    (folder.home / "full").touch()
    for step in range(3, 7):
        publish(folder, step)
    assert not (folder.path / "step-2").exists()
    assert contents(exports)[1] == "step-2"
    set_aside_after(folder.path, 0)
    publish(folder, 1)
    assert not any(exports.iterdir())


def test_a_repeated_command_does_not_repeat_the_export(folder, exports):
    publish(folder, 1, script="false")
    publish(folder, script=NOTE, by_hand=True)
    assert folder.steps() == ["1"] and (folder.home / "exported").read_text() == "x\n"
