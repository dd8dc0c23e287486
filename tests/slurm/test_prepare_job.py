"""The chain starts only after a job has prepared its data."""

import re
import sys

from tests.helpers.hugging_face import write_texts
from tests.helpers.timeouts import HANG_S
from tests.slurm.login_node import LoginNode

RUN = """
model = { name = "llama3", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 64 }
training = { seq_len = 32, local_batch_size = 1, steps = 4 }
lr_scheduler.warmup_steps = 1
data.sources = [{ path = "data/web", prepare_from = "web" }]
semi_sync = { method = "none", num_islands = 1 }
"""


def test_a_failed_preparation_holds_the_chain_until_its_repair(cluster, tmp_path_factory):
    login = LoginNode(tmp_path_factory.mktemp("home"), cluster)
    (login.folder / "run.toml").write_text(RUN)
    write_texts(login.folder / "web", "web", ["0.jsonl", "1.jsonl"], 100)
    write_texts(login.folder / "web", "web", ["2.jsonl"], 100, key="body")
    prepare = (
        sys.executable,
        "-m",
        "torchtitan_diloco",
        "data",
        "prepare",
        "run.toml",
        "--site=trial",
        "--submit",
    )
    submit = ("submit", "run.toml", "--site=trial", "--chain=2")

    preparation = re.search(r"job (\d+) prepares", login(*prepare, "--slurm.prepare_directives=--hold"))[1]
    first = int(re.search(r"jobs (\d+) to", login.slurm(*submit))[1])
    cluster("scontrol", "release", preparation)
    for job in (first, first + 1):
        cluster.until(lambda job=job: cluster.job(job)["Reason"] == "DependencyNeverSatisfied", HANG_S)
    assert "2.jsonl" in login.slurm("status", "run.toml") and "2.jsonl" in login.slurm(*submit, code=2)

    (login.folder / "web/2.jsonl").unlink()
    login(*prepare)
    login.slurm(*submit)
    run = login.run("run")
    assert run.end_of(first, HANG_S) == ("COMPLETED", "0:0") and run.state(0)["state"] == "done"
    assert "is ready" in (run.island(0) / "logs/prepare.log").read_text()
