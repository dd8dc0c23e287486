"""Walltime handling: draining on the island's own clock, on Slurm's warning, or not at all."""

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.real_run import write_config
from tests.slurm.cluster import FAKETIME, Cluster
from tests.slurm.login_node import LoginNode, SlurmRun

SPEED = 10
ENDLESS = ("--training.steps", "100000")
DEAF = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2})
"""
"""As sitecustomize.py: every Python process of the job hears of nothing but SIGKILL."""


@dataclass
class Limits:
    run: SlurmRun
    deaf: int
    warned: int
    ends: list[tuple[str, str]]


@pytest.fixture(scope="module")
def clocked(login: LoginNode) -> int:
    """A job of a minute that gets a signal without a meaning instead of Slurm's warning. It has begun."""
    limit = ("--slurm.time", "1", "--slurm.directives=--signal=B:URG@1", "--walltime.slack_s", "10")
    return login.submit("own-clock", *limit, *ENDLESS)[0]


@pytest.fixture(scope="module")
def limits(tmp_path_factory: pytest.TempPathFactory, corpus: Path) -> Iterator[Limits]:
    """On a cluster whose limits come ten times as fast: a job that hears nothing, then one of two nodes that is warned."""
    if FAKETIME is None:
        pytest.skip("a fast clock needs libfaketime: apt-get install libfaketime")
    fast = Cluster(tmp_path_factory.mktemp("fast"), speed=SPEED)
    try:
        home = tmp_path_factory.mktemp("fast-home")
        write_config(home, corpus)
        (home / "deaf").mkdir()
        (home / "deaf" / "sitecustomize.py").write_text(DEAF)
        there = LoginNode(home, fast)
        run = there.run("limit")
        settings = ("--slurm.time", "2:00:00", "--checkpoint.interval", "5", *ENDLESS)
        deafness = f'["export PYTHONPATH={home}/deaf:$PYTHONPATH"]'
        (deaf,) = there.submit("limit", *settings, "--slurm.setup", deafness)
        run.until_step(deaf, 7)
        fast("scontrol", "update", f"JobId={deaf}", "TimeLimit=1")
        ends = [run.end_of(deaf)]

        (warned,) = there.submit("limit", *settings, "--slurm.nodes", "2")
        run.until_step(warned, 7)
        run.let_time_run_out(warned)
        ends.append(run.end_of(warned))
        yield Limits(run, deaf, warned, ends)
    finally:
        fast.stop()


def test_without_any_notice_the_steps_since_the_last_checkpoint_are_lost(limits: Limits) -> None:
    assert limits.ends[0][0] == "TIMEOUT"
    first, second = (limits.run.steps(job) for job in (limits.deaf, limits.warned))
    assert second[0] % 5 == 1 and 0 <= first[-1] + 1 - second[0] <= 5  # killed while it saves at the latest


def test_after_slurms_own_warning_the_island_saves_and_leaves(limits: Limits) -> None:
    assert limits.ends[1] == ("FAILED", "75:0")
    assert limits.run.cluster.job(limits.warned)["NumNodes"] == "2"
    step = limits.run.reached(limits.warned)
    assert limits.run.log(limits.warned).endswith(f"ended at step {step}\n")
    (drain,) = limits.run.events(0, "drain")
    assert drain["step"] == step


@pytest.mark.timed
def test_without_the_warning_the_islands_own_clock_has_it_leave(login: LoginNode, clocked: int) -> None:
    run = login.run("own-clock")
    assert run.end_of(clocked, 150) == ("FAILED", "75:0")
    (drain,) = run.events(0, "drain")
    assert "the job ends at" in drain["reason"]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_short_jobs_finish_a_run_and_the_rest_of_the_chain_is_cancelled(login: LoginNode) -> None:
    """On a true clock, warned after a minute to a minute and a half, which is at most 225 steps."""
    steps = 460
    limit = ("--slurm.time", "3", "--slurm.directives=--signal=B:USR1@90", "--walltime.slack_s", "10")
    length = ("--training.steps", str(steps), "--debug.pace_step_seconds", "0.4")
    jobs = login.submit("minutes", *limit, *length, chain=16)
    run = login.run("minutes")
    ends = [run.end_of(job, 900) for job in jobs]

    used = ends.index(("COMPLETED", "0:0")) + 1
    assert used >= 3 and ends[: used - 1] == [("FAILED", "75:0")] * (used - 1)  # each left before its limit
    assert {state for state, _ in ends[used:]} == {"CANCELLED"}
    assert [step for job in jobs[:used] for step in run.steps(job)] == list(range(1, steps + 1))
    said = login(sys.executable, "-m", "torchtitan_diloco", "data", "audit", str(run.path))
    assert "every sample was consumed at most once" in said
