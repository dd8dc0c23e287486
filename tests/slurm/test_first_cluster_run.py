"""docs/guides/first-cluster-run.md with a tiny model and tiny datasets, on two clusters whose first jobs do not overlap."""

import json
import shlex
import shutil
import subprocess
import sys
import tomllib
from contextlib import ExitStack

import pytest
import tomli_w
import torch
from safetensors.torch import load_file

from harness.real_run import REPO, offline
from tests.helpers.doc_pages import blocks, commands
from tests.helpers.hugging_face import add_tokenizer, downloads, write_texts
from tests.helpers.timeouts import HANG_S, until
from tests.slurm.login_node import LoginNode
from tests.slurm.test_lighthouse_campaign import PATH
from tests.slurm.test_two_clusters import clusters, wan  # noqa: F401
from torchtitan_diloco.workflows.init.site_folder import CHAIN

COMMANDS = [line for _, block in blocks("guides/first-cluster-run.md") for line in commands(block)]
PROFILE = 'accelerator = "none"\nnetwork = "outbound"\nsignal_margin_s = 120\ncpus_per_node = 2\n'
BUDGET = 80_000
HUGGING_FACE_PORT = 8321
WEB = [f"sample/10BT/00{number}_00000.jsonl" for number in range(7)]
MATH = [f"finemath-4plus/train-0000{number}-of-00064.jsonl" for number in range(10)]


@pytest.fixture
def hugging_face(wan, tmp_path_factory):  # noqa: F811
    """The folder that a stand-in for the Hugging Face Hub serves on the loopback of each site, and of the host."""
    roots = [tmp_path_factory.mktemp("hugging-face") for _ in range(3)]
    with ExitStack() as stack:
        for site, root in enumerate(roots):
            write_texts(root / "HuggingFaceFW/fineweb-edu", "web", WEB, 800)
            write_texts(root / "HuggingFaceTB/finemath", "sum", MATH, 200)
            add_tokenizer(root, "HuggingFaceTB/SmolLM2-135M")
            serve = [sys.executable, "-m", "tests.helpers.hugging_face", str(root), str(HUGGING_FACE_PORT)]
            server = stack.enter_context(
                subprocess.Popen(wan.command(site, serve), cwd=REPO, stdout=subprocess.PIPE)
            )
            stack.callback(server.terminate)
            server.stdout.readline()
        yield roots


def shrink(file):
    """Make the model, its batch and the times small. The method and the transport stay."""
    run = tomllib.loads(file.read_text())
    tokenizer = {key: run["model"][key] for key in ("hf_assets_path", "hf_assets_repo")}
    run["model"] = {"name": "llama3", "n_layers": 1, "dim": 32, "n_heads": 2, "ffn_dim": 64, **tokenizer}
    run["training"] = {"seq_len": 64, "local_batch_size": 2, "tokens": BUDGET, "steps": 500}
    run["lr_scheduler"]["warmup_steps"] = 10
    run["checkpoint"]["interval"] = 100
    run["island"]["found_after_s"] = 5
    run["debug"] = {"pace_step_seconds": 0.2}
    run["slurm"]["directives"] = ["--hold"]  # the test is the queue
    run["islands"][1]["slurm"]["prepare_directives"] = ["--array=0-1"]
    file.write_text(tomli_w.dumps(run))


@pytest.mark.timeout(1800)
def test_the_run_finishes_although_the_first_jobs_do_not_overlap(
    wan,  # noqa: F811
    clusters,  # noqa: F811
    hugging_face,
    tmp_path_factory,
):
    host = tmp_path_factory.mktemp("host")
    variables = {"PATH": PATH, "no_proxy": f"{wan.address(2)},127.0.0.1"}
    # The jobs are offline, as the site's profile says.
    variables |= {
        "HF_ENDPOINT": f"http://127.0.0.1:{HUGGING_FACE_PORT}",
        "HF_HUB_OFFLINE": "",
        "TRANSFORMERS_OFFLINE": "",
    }
    ours = {"hub.example.org": wan.address(2), "snellius leonardo": "trial trial --step-s 0.2"}

    def guide(part):
        line = next(line for line in COMMANDS if part in line).partition(" >>")[0]
        for theirs, own in ours.items():
            line = line.replace(theirs, own)
        return shlex.split(line)

    def on_host(part, start=subprocess.check_output):
        return start(wan.command(2, guide(part)), cwd=host, env=offline() | variables, text=True)

    (host / "sites").mkdir()
    (host / "sites/trial.toml").write_text(PROFILE)
    on_host("init --sites")
    shrink(host / "run.toml")
    on_host("hub init")
    logins = [LoginNode(tmp_path_factory.mktemp("home"), clusters[i], i, **variables) for i in range(2)]
    for island, login in enumerate(logins):
        shutil.copytree(host / f"sites/island-{island}", login.folder, dirs_exist_ok=True)
        assert "warning" not in login(*guide("commands.txt"), timeout_s=HANG_S)
    runs = [login.run("run") for login in logins]
    for login, root in zip(logins, hugging_face, strict=False):
        login.cluster.until(lambda login=login: len(login.cluster.jobs()) == CHAIN, HANG_S)
        status = login.slurm("status", "run.toml")
        assert "prepar" not in status, status
        texts = [name for name in downloads(root) if name.endswith(".jsonl")]
        assert len(texts) == len(list(login.folder.glob("data/*/part-*"))) < 5 + len(MATH)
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
    epochs = json.loads(logins[0]("torchtitan-diloco", "data", "audit", *folders, "--json"))["epochs"]
    consumed = {each["path"]: each["consumed"] for each in epochs}
    print("consumed samples:", consumed)
    assert [(each["epoch"], each["repeated"]) for each in epochs] == [(0, 0), (0, 0)]
    assert consumed["data/corpus-run-fineweb-edu"] / sum(consumed.values()) == pytest.approx(0.75, abs=0.02)
    print(logins[0]("torchtitan-diloco", "status", *folders))
