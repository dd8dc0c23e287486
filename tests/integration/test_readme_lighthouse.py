"""The README's commands on two sites of speeds 1 and 1/3, with TorchTitan's own defaults."""

import signal
from contextlib import ExitStack

import pytest

from harness.ports import free_port
from harness.real_run import RunFolder
from tests.helpers import event_schema
from tests.helpers.doc_pages import running
from tests.helpers.readme_run import LIGHTHOUSE, torchrun, write_site
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status

pytestmark = [pytest.mark.timed, pytest.mark.timeout(1200)]

STEPS, TOKENS, STEP_S = 700, 1000 * 32, (0.2, 0.6)
# In a shorter interval, one step more or less at the slow site would nearly use up the bounds on a merge's tokens.
INTERVAL = {"semi_sync.sync_every": 100}


@pytest.fixture
def start(tmp_path):
    """Start the Lighthouse, and return a function that starts a site's job."""

    def launch(site, command):
        # The sites share a machine, so each torchrun needs its own port.
        variables = {"HF_HOME": str(tmp_path / "cache"), "PET_MASTER_PORT": str(free_port())}
        return stack.enter_context(running(command, tmp_path / str(site), **variables))

    def job(site, ranks=1):
        return launch(site, torchrun(site, f"--debug.pace_step_seconds {STEP_S[site]}", ranks))

    port = free_port()
    for site in (0, 1):
        write_site(tmp_path / str(site), port, STEPS, TOKENS, INTERVAL)
    with ExitStack() as stack:
        launch(0, LIGHTHOUSE)
        yield job


def test_two_sites_get_through_a_walltime_stop_other_ranks_the_end_and_one_more_job(start, tmp_path):
    fast, slow = runs = [RunFolder(tmp_path / f"{site}/outputs/run") for site in (0, 1)]
    jobs = [start(0), start(1)]

    def joint():
        return [e for e in fast.events(0, "round") if e["participants"] == [0, 1]]

    until(lambda: len(joint()) >= 2 or any(job.poll() is not None for job in jobs), "two joint merges")
    assert joint()[1]["tokens"] == pytest.approx(133 * 32, rel=0.05) and joint()[1]["stall_s"] < 2

    for job in jobs:
        job.send_signal(signal.SIGUSR1)  # Slurm's warning, which reaches torchrun itself
    for site, run in enumerate(runs):
        jobs[site].wait(HANG_S)
        assert run.state(site)["state"] == "resume"
        assert run.events(site, "checkpoint")[-1]["step"] == run.state(site)["step"]

    assert [job.wait(HANG_S) for job in (start(0), start(1, ranks=2))] == [0, 0]
    assert joint()[-1]["tokens"] == pytest.approx(166 * 32, rel=0.05)
    assert max(fast.digests(0).items()) == max(slow.digests(1).items())
    rows = [run_status(read_folders(run.path))["islands"][site] for site, run in enumerate(runs)]
    assert sum(row["tokens_merged"] for row in rows) == joint()[-1]["total_tokens"] >= TOKENS
    for site, run in enumerate(runs):
        assert rows[site]["tokens_merged"] + rows[site]["tokens_lost"] == rows[site]["tokens_trained"]
        logged = run.events(site, "inner")
        assert len(logged) > 0.8 * STEPS / 10 and logged[-1]["loss"] < logged[0]["loss"] - 1
        assert logged[-1]["lr"] < 0.05 * max(event["lr"] for event in logged)

    def checkpoints():
        return {file: file.stat().st_mtime for file in tmp_path.glob("*/outputs/run/*/checkpoint/*/*")}

    before = checkpoints()
    for site, run in enumerate(runs):
        assert start(site).wait(120) == 0
        assert (run.state(site)["state"], run.state(site)["step"]) == ("done", joint()[-1]["step"])
        assert "inner" not in {event["event"] for event in run.incarnations(site)[-1]}
        assert event_schema.problems(run.events(site)) == []
    assert before and checkpoints() == before
