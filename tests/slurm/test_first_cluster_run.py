"""docs/guides/first-cluster-run.md with a tiny model, on two clusters whose first jobs do not overlap."""

import shlex
import shutil
import subprocess
import tomllib

import pytest
import tomli_w
import torch
from safetensors.torch import load_file

from harness.real_run import offline
from tests.helpers.doc_pages import blocks, commands
from tests.helpers.timeouts import HANG_S, until
from tests.slurm.login_node import LoginNode
from tests.slurm.test_lighthouse_campaign import PATH
from tests.slurm.test_two_clusters import clusters, wan  # noqa: F401

COMMANDS = [line for _, block in blocks("guides/first-cluster-run.md") for line in commands(block)]
PROFILE = 'accelerator = "none"\nnetwork = "outbound"\nsignal_margin_s = 120\n'
BUDGET = 80_000


def shrink(file):
    """Make the model, its batch and the times small. The method and the transport stay."""
    run = tomllib.loads(file.read_text())
    run["model"] = {"name": "llama3", "n_layers": 1, "dim": 32, "n_heads": 2, "ffn_dim": 64}
    run["training"] = {"seq_len": 64, "local_batch_size": 2, "tokens": BUDGET, "steps": 500}
    run["lr_scheduler"]["warmup_steps"] = 10
    run["checkpoint"]["interval"] = 100
    run["island"]["found_after_s"] = 5
    run["debug"] = {"pace_step_seconds": 0.2}
    run["slurm"]["directives"] = ["--hold"]  # the test is the queue
    file.write_text(tomli_w.dumps(run))


@pytest.mark.timeout(1800)
def test_the_run_finishes_although_the_first_jobs_do_not_overlap(wan, clusters, tmp_path_factory):  # noqa: F811
    host = tmp_path_factory.mktemp("host")
    variables = {"PATH": PATH, "no_proxy": wan.address(2)}
    ours = {
        "hub.example.org": wan.address(2),
        "snellius leonardo": "trial trial --step-s 0.2",
        "fineweb-edu/sample/10BT": "bundled:kjv",
        "assets/hf/SmolLM2-135M": "bundled:bpe2048",
        "--seq-len 2048": "--seq-len 64",
    }

    def guide(part):
        line = next(line for line in COMMANDS if part in line).partition(" >>")[0]
        for theirs, own in ours.items():
            line = line.replace(theirs, own)
        return shlex.split(line)

    def on_host(part, start=subprocess.check_output):
        return start(wan.command(2, guide(part)), cwd=host, env=offline() | variables, text=True)

    (host / "sites").mkdir()
    (host / "sites/trial.toml").write_text(PROFILE)
    printed = on_host("init --sites")
    assert all(line in printed for line in COMMANDS if "hf download" in line or "data prepare" in line)
    shrink(host / "run.toml")
    on_host("hub init")
    logins = [LoginNode(tmp_path_factory.mktemp("home"), clusters[i], i, **variables) for i in range(2)]
    for island, login in enumerate(logins):
        shutil.copytree(host / f"sites/island-{island}", login.folder, dirs_exist_ok=True)
        login(*guide("data prepare"), timeout_s=HANG_S)
        assert "warning" not in login(*guide("commands.txt"), timeout_s=HANG_S)
    runs = [login.run("run") for login in logins]
    jobs = [sorted(cluster.jobs()) for cluster in clusters]

    def merges(island, participants):
        return [
            e["round"]
            for e in runs[island].events(island, "round")
            if e["committed"] and e["participants"] == participants
        ]

    with on_host("hub serve", subprocess.Popen) as hub:
        try:
            for island in (1, 0):
                first = jobs[island][0]
                clusters[island]("scontrol", "release", str(first))
                until(lambda i=island: len(merges(i, [i])) >= 8, "merges of one island alone")
                clusters[island](
                    "scancel", "--batch", "--signal=USR1", str(first)
                )  # Slurm's walltime warning
                assert runs[island].end_of(first) == ("FAILED", "75:0")
            assert min(merges(0, [0])) > max(merges(1, [1]))
            for cluster, chain in zip(clusters, jobs, strict=True):
                cluster("scontrol", "release", str(chain[1]))
            for cluster in clusters:
                cluster.until(lambda cluster=cluster: not cluster.jobs(), 2 * HANG_S)
            print(on_host("status"))
            on_host("export")
            on_host("hub init")  # the hub's state agrees with the file
        finally:
            hub.terminate()

    assert merges(0, [0, 1]) and [run.state(i)["state"] for i, run in enumerate(runs)] == ["done", "done"]
    logins[1](*guide("export"), timeout_s=HANG_S)
    models = (load_file(next(folder.glob("model/*.safetensors"))) for folder in (host, logins[1].folder))
    torch.testing.assert_close(*models, rtol=0, atol=0)
    losses = [event["loss"] for event in runs[1].events(1, "validation")]
    print("held-out losses:", losses)
    assert losses[-1] < losses[0] - 1.5
    folders = [str(run.path) for run in runs]
    assert "at most once" in logins[0]("torchtitan-diloco", "data", "audit", *folders)
    print(logins[0]("torchtitan-diloco", "status", *folders))
