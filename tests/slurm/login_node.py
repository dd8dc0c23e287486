"""Helpers that submit and monitor a small run, as an ordinary user on a login node would."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

from harness.real_run import REPO, RunFolder, offline
from tests.slurm.cluster import Cluster
from tests.slurm.ordinary_user import as_user, hand_over

SITE = """
accelerator = "none"
network = "mutual"
signal_margin_s = 120
"""
ALONE = ("--semi_sync.method", "none", "--semi_sync.num_islands", "1")
PACE = ("--debug.pace_step_seconds", "0.1")


class LoginNode:
    """A folder with ``trial.toml`` and a profile of the site "trial", on a cluster without a way to the outside.

    island: which one is trained here; settings: for all of its jobs; environment: more variables of the shell.
    """

    def __init__(
        self,
        folder: Path,
        cluster: Cluster,
        island: int = 0,
        settings: Sequence[str] = ALONE,
        **environment: str,
    ) -> None:
        self.folder = folder
        self.cluster = cluster
        self.island = island
        self._settings = (*settings, *PACE)
        self._environment = {
            **offline(),
            "PYTHON": sys.executable,
            **environment,
            **cluster.user_variables(folder, environment.get("PATH", os.environ["PATH"])),
        }
        (folder / "sites").mkdir()
        (folder / "sites" / "trial.toml").write_text(SITE)

    def __call__(self, *command: str, code: int | None = 0, timeout_s: float = 60) -> str:
        """What it prints, errors included, when it exits with ``code``; None = any."""
        hand_over(self.folder)
        done = subprocess.run(
            self.cluster.inside(as_user(*command)),
            cwd=self.folder,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        assert code in (None, done.returncode), done.stdout
        return done.stdout

    def slurm(self, *arguments: str, code: int = 0) -> str:
        return self(sys.executable, "-m", "torchtitan_diloco", "slurm", *arguments, code=code)

    def submit(self, name: str, *arguments: str, chain: int = 1, code: int = 0) -> list[int]:
        """The numbers of the jobs."""
        place = ("--site", "trial", "--island", str(self.island), "--chain", str(chain))
        own = ("trial.toml", *place, "--job.name", name, *self._settings)
        said = self.slurm("submit", *own, *arguments, code=code)
        first = re.search(r"jobs? (\d+)", said)
        assert first is not None, said
        return [int(first[1]) + i for i in range(chain)]

    def sbatch(
        self,
        name: str,
        *arguments: str,
        script: Path = REPO / "slurm" / "island.sbatch",
        prefix: Sequence[str] = (),
    ) -> int:
        """The number of a job of the island made with the plain file."""
        words = ("trial.toml", str(self.island), "--job.name", name, *self._settings, *arguments)
        log = f"--output={self.folder}/plain-%j.log"
        return int(self(*prefix, "sbatch", "--parsable", log, str(script), *words).split()[-1])

    def run(self, name: str) -> "SlurmRun":
        return SlurmRun(self, name)


class SlurmRun(RunFolder):
    """The folder of a run of which one island is jobs here."""

    def __init__(self, login: LoginNode, name: str) -> None:
        super().__init__(login.folder / "outputs" / name)
        self.cluster = login.cluster
        self.here = login.island

    def log(self, job: int) -> str:
        path = self.island(self.here) / "logs" / f"{job}.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def until_step(self, job: int, step: int) -> None:
        """Until this job has trained to a step. Fails when it ends before."""

        def is_there() -> bool:
            running = job in self.cluster.jobs()
            there = self.reached(job) >= step
            assert running or there, self.log(job)[-4000:]
            return there

        self.cluster.until(is_there, 120)

    def reached(self, job: int) -> int:
        return max(self.steps(job), default=0)

    def steps(self, job: int) -> list[int]:
        """That the job has made, in order."""
        return [e["step"] for e in self.events(self.here, "inner") if e["incarnation"].startswith(f"{job}-")]

    def let_time_run_out(self, job: int) -> None:
        """Of a job that trains, on a cluster with a fast clock: it is warned within seconds, and has ten more."""
        began = int(
            self.incarnations(self.here)[-1][0]["incarnation"].removeprefix(f"{job}-")
        )  # epoch seconds
        minutes = (time.time() - began) * self.cluster.speed / 60
        self.cluster("scontrol", "update", f"JobId={job}", f"TimeLimit={int(minutes) + 3}")

    def hurry(self, job: int) -> None:
        """Start a job soon that has put itself off, or was put off by the one before.

        Its node refuses it for as long as the credential lives that it had before it was requeued.
        """
        self.cluster.until(lambda: "BeginTime" in self.cluster("squeue", "-h", "-j", str(job), "-o", "%r"))
        self.cluster("scontrol", "update", f"JobId={job}", "StartTime=now+6")

    def ranks(self) -> list[psutil.Process]:
        """The trainer's processes, which torchrun has started."""
        with_parent = [(p, p.parent()) for p in self.trainers(self.here)]
        return [p for p, parent in with_parent if parent and "torch.distributed.run" in parent.cmdline()]

    def end_of(self, job: int, within_s: float = 120) -> tuple[str, str]:
        """(state, exit code) of a job, once it has ended."""
        self.cluster.until(lambda: job not in self.cluster.jobs(), within_s)
        said = self.cluster.job(job)
        return said["JobState"], said["ExitCode"]
