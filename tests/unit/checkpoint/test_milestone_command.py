"""`milestones.command` runs once for each new milestone, and never holds up whoever writes them."""

import time
from contextlib import contextmanager

import pytest

from torchtitan_diloco.checkpoint import milestone_command
from torchtitan_diloco.checkpoint.milestone_command import failure_in, following
from torchtitan_diloco.checkpoint.milestones import MilestoneWriter, milestones
from torchtitan_diloco.config.schema.milestones import MilestonesConfig

NOTE = 'echo "$DILOCO_MILESTONE_STEP" >> steps'
BLOCKED = f"{NOTE}; until [ -e go ]; do sleep 0.01; done"


class Folder:
    def __init__(self, home):
        self.home = home
        self.path = home / "a $(b) 'c" / "milestones"
        self.reports = []

    def add(self, *steps):
        for step in steps:
            MilestoneWriter(self.path, interval=1, keep=2).offer(step, lambda folder: ({}, None, None))

    @contextmanager
    def following(self, script, **settings):
        config = MilestonesConfig(command=["sh", "-c", script], **settings)
        with following(config, self.path, self.reports.append, hides_gpus=True) as finish:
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
    assert folder.steps() == ["2"] and not folder.reports
    assert f"{folder.path}/step-2 <>\n" in (folder.path / "command.log").read_text()


def test_the_milestone_in_use_stays_while_the_run_goes_on(folder):
    with folder.following(BLOCKED) as finish:
        folder.add(1)
        folder.until_begun(1)
        folder.add(*range(2, 20))
        kept = [one.step for one in milestones(folder.path)]
        assert kept[0] == 1 and len(kept) == 3
        (folder.home / "go").touch()
        finish()
    assert folder.steps() == list(map(str, kept))
    folder.add(20)
    assert len(milestones(folder.path)) == 2


def test_the_next_start_repeats_only_an_interrupted_command(folder):
    with folder.following(BLOCKED):
        folder.add(1)
        folder.until_begun(1)
    for _ in range(2):
        with folder.following(NOTE) as finish:
            finish()
    assert folder.steps() == ["1", "1"] and not folder.reports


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
    assert problem in failure_in(folder.path) and folder.reports == [failure_in(folder.path)]
    with folder.following(NOTE) as finish:
        folder.add(2)
        finish()
    assert folder.steps() == ["2"] and folder.reports[1:] == [""] and not failure_in(folder.path)
