"""A learning rate that the guard rejects at every site costs no chain, and one `amend` lets the jobs go on."""

import sys
from pathlib import Path

import pytest

from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from tests.slurm.login_node import LoginNode


@pytest.mark.timeout(900)
def test_two_sites_wait_in_the_queue_for_a_correction_at_one_of_them(
    login: LoginNode, tmp_path: Path
) -> None:
    cluster = login.cluster
    runs = [login.run("mistyped"), login.run("mistyped")]
    runs[1].path, runs[1].here = login.folder / "other" / "mistyped", 1

    def submit(island: int, lr: float) -> list[int]:
        login.island = island
        own = f"--optimizer.lr {lr} --job.dump_folder {runs[island].path.parent}"
        return login.submit("mistyped", *settings.split(), *own.split(), chain=2)

    def command(*words: str) -> str:
        return " ".join(login(sys.executable, "-m", "torchtitan_diloco", *words, code=None).split())

    def until_requeued(times: int) -> None:
        logs = lambda: [run.log(job) for run, (job, _) in zip(runs, chains, strict=True)]
        cluster.until(lambda: all(log.count("requeued, with") == times for log in logs()), 240)
        cluster.until(lambda: cluster.jobs() == dict.fromkeys([*chains[0], *chains[1]], "PENDING"))

    with LighthouseProcess(tmp_path, **PATIENT) as lighthouse:
        settings = (
            "--semi_sync.method diloco --semi_sync.num_islands 2 --semi_sync.sync_every 10 --transport.kind gloo "
            f"--lighthouse.address {lighthouse.address} --model.n_layers 1 --model.dim 64 --training.steps 5000 "
            "--semi_sync.guard.max_rejections 3 --debug.pace_step_seconds 0.05"
        )
        try:
            chains = [submit(island, 1e-3) for island in (0, 1)]
            runs[0].until_step(chains[0][0], 40)
            for run in runs:
                login.slurm("drain", str(run.path))
            cluster.until(lambda: not cluster.jobs(), 120)

            chains = [submit(island, 0.1) for island in (0, 1)]
            until_requeued(1)
            assert "too high an optimizer.lr" in command("status", str(runs[1].path))
            trained = runs[0].steps(chains[0][0])
            for run, (job, _) in zip(runs, chains, strict=True):
                run.hurry(job)
            until_requeued(2)
            assert runs[0].steps(chains[0][0]) == trained

            assert "stays pending" in command("amend", str(runs[0].path), "--lr-scale", "0.01")
            outliers = len(runs[1].events(1, "outlier"))
            runs[0].hurry(chains[0][0])
            cluster.until(lambda: runs[0].events(0, "amend"), 240)
            runs[1].hurry(chains[1][0])
            both = lambda: [
                e for e in runs[1].events(1, "round") if e["incarnation"].startswith(f"{chains[1][0]}-")
            ]
            cluster.until(lambda: any(event["participants"] == [0, 1] for event in both()), 240)
            assert len(runs[1].events(1, "outlier")) == outliers
        finally:
            login.island = 0
            for run in runs:
                login.slurm("cancel", str(run.path))
