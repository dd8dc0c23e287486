"""Real islands keep their syncs with master weights, and refuse other model code, with a Lighthouse and with a hub."""

import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from harness.hub_islands import RUN
from harness.real_run import HandStarted
from tests.helpers import team_project
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from tests.helpers.timeouts import HANG_S

pytestmark = [pytest.mark.timeout(900), pytest.mark.real_processes]

LARGEST_MOVE = 3e-3
"""AdamW moves a value by about its rate of 1e-3, and bfloat16 adds at most 1e-3 to that."""


class Sites:
    """Two sites with a copy of the team's code each, and the run's server."""

    def __init__(self, folder, stack, path):
        self.folder = folder
        self._stack = stack
        for island in (0, 1):
            shutil.copytree(team_project.PROJECT, self.code(island))
        self.has_hub = path == "hub"
        if self.has_hub:
            hub = HubProcess(folder, heartbeat_timeout_s=60.0)
            stack.callback(hub.kill)
            hub.start()
            self._link = ["--transport.kind=hub", f"--transport.urls={hub.url}"]
        else:
            lighthouse = stack.enter_context(LighthouseProcess(folder, **PATIENT))
            self._link = [f"--lighthouse.address={lighthouse.address}", "--island.advertise=127.0.0.1"]

    def code(self, island):
        return self.folder / f"site-{island}"

    def edit(self, island, old, new):
        file = self.code(island) / "sums" / "model.py"
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))

    def start(self, island, *flags, ranks=1):
        code = self.code(island)
        flags = ("--island.id", str(island), *self._link, *flags)
        started = HandStarted(self.folder, code / "sums.toml", *flags, ranks=ranks, name=RUN, path=code)
        self._stack.callback(started.stop)
        return started


@pytest.fixture(params=["lighthouse", "hub"])
def sites(request, tmp_path):
    with ExitStack() as stack:
        yield Sites(tmp_path, stack, request.param)


def joint_merges(run):
    return [
        event for event in run.events(0, "round") if event["committed"] and len(event["participants"]) == 2
    ]


def stop(*islands):
    for island in islands:
        for rank in psutil.Process(island.process.pid).children():
            rank.send_signal(signal.SIGUSR1)
    finish(*islands)


def finish(*islands):
    for island in islands:
        assert island.end(400) == 0, island.output[-4000:]


def test_a_librarys_master_weights_follow_syncs_and_a_resume_on_other_ranks(sites):
    flags = (
        "--job.base=tests.helpers.keeping_optimizers:library",
        "--training.dtype=bfloat16",
        "--debug.pace_step_seconds=0.3",
    )
    first = [sites.start(0, *flags), sites.start(1, *flags, ranks=2)]
    run = first[0]
    run.until(lambda: joint_merges(run), HANG_S)
    stop(*first)
    assert [run.state(island)["state"] for island in (0, 1)] == ["resume", "resume"]
    merged = len(joint_merges(run))
    finish(sites.start(0, *flags, ranks=2), sites.start(1, *flags))
    assert len(joint_merges(run)) > merged

    files = list(Path(sites.folder).glob("moves-*"))
    moves = [float(move) for file in files for move in file.read_text().split()]
    assert len(files) == 6 and 0 < max(moves) < LARGEST_MOVE
    losses = [event["loss"] for event in run.events(0, "inner")]
    assert losses[-1] < losses[0] - 0.5


def test_a_site_with_other_model_code_is_refused_and_one_with_a_log_line_is_not(sites):
    flags = ("--training.steps=1000", "--debug.pace_step_seconds=0.3")
    gain = "* self.gain"
    lookup = "        hidden = super().forward(tokens)"
    sites.edit(1, lookup, f"        print(end='')  # a log line\n{lookup}")
    run = sites.start(0, *flags)
    other = sites.start(1, *flags, "--training.local_batch_size=3", ranks=2)
    run.until(lambda: joint_merges(run), HANG_S)
    stop(other)

    sites.edit(1, gain, f"{gain} * 1.25")
    steps = len(run.events(1, "inner"))
    other = sites.start(1, *flags)
    assert other.end(HANG_S) != 0
    assert "model.outputs: the model's code computes something else here" in other.output
    assert len(run.events(1, "inner")) == steps and run.process.poll() is None

    # The team may still change its code at all sites.
    stop(run)
    sites.edit(0, gain, f"{gain} * 1.25")
    merged = len(joint_merges(run))
    amend = ["--island.amend"] if sites.has_hub else []
    steps = len(run.events(0, "inner"))
    run = sites.start(0, *flags, *amend)
    if sites.has_hub:  # only an island that is alone can amend
        run.until(lambda: len(run.events(0, "inner")) > steps, HANG_S)
    sites.start(1, *flags)
    run.until(lambda: len(joint_merges(run)) > merged, HANG_S)
