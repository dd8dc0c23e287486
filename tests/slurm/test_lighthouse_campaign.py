"""The campaign of docs/guides/lighthouse.md: `llama3_8b` with a tiny model, on two clusters with separate disks."""

import json
import os
import shlex
import subprocess
import sys
import tomllib
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
import tomli_w
import torch
from safetensors.torch import load_file

from harness.real_run import offline
from tests.helpers.doc_pages import blocks, commands
from tests.helpers.timeouts import HANG_S, until
from tests.slurm.login_node import LoginNode
from tests.slurm.test_two_clusters import clusters, wan  # noqa: F401
from torchtitan_diloco.store.outer_state import OuterParts

PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
BUDGET = 150_000


def guide(*parts):
    """Return the words of the guide's one command that contains all ``parts``."""
    shown = (
        line
        for language, block in blocks("guides/lighthouse.md")
        if language == "sh"
        for line in commands(block)
    )
    (command,) = (line for line in shown if all(part in line for part in parts))
    return shlex.split(command, comments=True)


def shrink(file, corpus, address):
    """Make the model and the waits small. Of [semi_sync] and [transport], only the number of islands changes."""
    run = tomllib.loads(file.read_text())
    shape = {"n_layers": 1, "dim": 32, "n_heads": 2, "n_kv_heads": 2, "ffn_dim": 64}
    run["model"] = {"name": "llama3", "hf_assets_path": "bundled:bpe2048", **shape}
    run["data"] |= {"held_out": 0.01, "sources": [{"path": str(corpus)}]}
    run["training"] |= {"seq_len": 64, "tokens": BUDGET, "steps": 800, "mixed_precision_param": "float32"}
    run["optimizer"]["lr"] = 3e-3
    run["lr_scheduler"]["warmup_steps"] = 20
    run["compile"]["enable"] = False
    run["activation_checkpoint"] = {"mode": "none"}
    run["loss"] = {"num_chunks": 1}
    run["validation"] |= {"freq": 100, "sequences": 8}
    run["debug"]["pace_step_seconds"] = 0.1
    run["slurm"] = {"nodes": 1, "time": "5:00:00", "directives": ["--hold"]}  # the test is the queue
    run["islands"] = [{"id": 0, "ranks": 2}, {"id": 1, "ranks": 1}]
    run["semi_sync"]["num_islands"] = 2
    run["lighthouse"] |= {"address": address, "patience_s": 45.0, "heartbeat_timeout_s": 8.0}
    file.write_text(tomli_w.dumps(run))


@contextmanager
def lighthouse(network, folder):
    command = network.command(2, guide("lighthouse", "--restart"))
    with subprocess.Popen(command, cwd=folder, env=offline() | {"PATH": PATH}) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.mark.timeout(1800)
def test_the_run_finishes_although_all_jobs_end_and_the_stale_site_starts_first(
    wan, clusters, tmp_path_factory, corpus  # noqa: F811
):  # fmt: skip
    logins = [LoginNode(tmp_path_factory.mktemp("home"), clusters[i], i, PATH=PATH) for i in range(2)]
    host = tmp_path_factory.mktemp("host")
    for island, login in enumerate(logins):
        (login.folder / "sites/trial.toml").rename(login.folder / "sites/mycluster.toml")
        login(*guide(" init "))
        for folder in (login.folder, host):
            (folder / "llama3_8b.toml").write_text((login.folder / "llama3_8b.toml").read_text())
            shrink(folder / "llama3_8b.toml", corpus, f"http://{wan.address(2)}:29510")
        login(*guide("submit", f"--island {island}"))
    runs = [login.run("llama3_8b") for login in logins]
    jobs = [sorted(cluster.jobs()) for cluster in clusters]

    def merges(participants, after=-1):
        rounds = (e for e in runs[0].events(0, "round") if e["committed"] and e["round"] > after)
        return [e["round"] for e in rounds if e["participants"] == participants]

    with lighthouse(wan, host):
        for cluster, chain in zip(clusters, jobs, strict=True):
            cluster("scontrol", "release", str(chain[0]))
        until(lambda: len(merges([0, 1])) >= 10, "an interval of both islands")
        clusters[1]("scancel", "--batch", "--signal=USR1", str(jobs[1][0]))  # Slurm's walltime warning
        assert runs[1].end_of(jobs[1][0]) == ("FAILED", "75:0")  # before Slurm forgets the job
        until(lambda: len(merges([0], after=merges([0, 1])[-1])) >= 10, "an interval of island 0 alone")
        clusters[0]("scancel", "--batch", "--signal=USR1", str(jobs[0][0]))
        assert runs[0].end_of(jobs[0][0]) == ("FAILED", "75:0")
    before = runs[0].digests(0)

    with lighthouse(wan, host):
        stale = jobs[1][1]
        clusters[1]("scontrol", "release", str(stale))
        clusters[1].until(lambda: clusters[1].job(stale)["Restarts"] == "1", HANG_S)
        assert not runs[1].steps(stale) and sorted(clusters[1].jobs()) == jobs[1][1:]
        assert "for island 0 (" in logins[1](*guide("--check"), code=1)
        clusters[0]("scontrol", "release", str(jobs[0][1]))
        # On a slow machine, the controller's fast clock is already past the delay of the requeue.
        listing = partial(clusters[1], "squeue", "-h", "-j", str(stale), "-o", "%T %r")
        clusters[1].until(lambda: listing().startswith(("RUNNING", "PENDING BeginTime")))
        if "BeginTime" in listing():
            runs[1].hurry(stale)
        assert "is not the run's final model" in logins[1](*guide("export")[:-1], "early", timeout_s=HANG_S)
        for cluster in clusters:
            cluster.until(lambda cluster=cluster: not cluster.jobs(), 2 * HANG_S)

    # No slot was repeated, and the stale site has contributed again.
    slots = [e["round"] for e in runs[0].events(0, "round") if e["committed"]]
    assert slots == sorted(set(slots)) and merges([0, 1], after=max(before))
    assert runs[1].digests(1).items() <= runs[0].digests(0).items()
    for login in logins:
        login(*guide("--check"))
        assert "final model" not in login(*guide("export"), timeout_s=HANG_S)
    first, second = (load_file(next((login.folder / "model").glob("*.safetensors"))) for login in logins)
    torch.testing.assert_close(first, second, rtol=0, atol=0)

    # The export has the values of the last anchors, which hold the budget and have learned.
    final = json.loads(
        logins[0]("sh", "-c", "torchtitan-diloco eval outputs/llama3_8b --json 2>/dev/null", timeout_s=HANG_S)
    )
    description, tensors = OuterParts().read(logins[0].folder / final["checkpoint"])
    anchors = torch.cat([values for name, values in tensors.items() if name.startswith("anchor.")])
    assert torch.equal(anchors.sort().values, torch.cat([t.flatten() for t in first.values()]).sort().values)
    # The budget is a mean over the parameters, and a stop costs each fragment another number of steps.
    fragments = enumerate(description["outer"]["fragments"])
    assert sum(each["tokens"] * len(tensors[f"anchor.{i}"]) for i, each in fragments) >= BUDGET * len(anchors)
    assert final["loss"] < runs[0].events(0, "validation")[0]["loss"] / 2
    print(logins[0]("torchtitan-diloco", "status", *(str(run.path) for run in runs)))
