"""A cooldown of `branch` trains beside its run on two clusters, with the commands that it prints."""

import json
import re
import shutil
import subprocess
from collections import Counter
from contextlib import ExitStack

import pytest

from harness.ports import free_port
from harness.real_run import offline
from tests.helpers.timeouts import HANG_S, until
from tests.slurm.cluster import Cluster
from tests.slurm.login_node import SITE, LoginNode
from tests.slurm.test_lighthouse_campaign import PATH
from torchtitan_diloco.store.milestones import list_milestones

PROGRAM = "torchtitan-diloco"
MAIN = """
model = { name = "llama3", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 64, hf_assets_path = "bundled:bpe2048" }
training = { local_batch_size = 4, seq_len = 64, tokens = "160K", steps = 400, mixed_precision_param = "float32" }
lr_scheduler = { warmup_steps = 2, decay_ratio = 0.0 }
milestones.tokens = "20K"
validation.enable = false
semi_sync.sync_every = 4
metrics.log_freq = 1
debug.pace_step_seconds = 0.7 # the run outlasts the set-up, the queue and the start of its cooldown
slurm = { time = "1:00:00", ranks = 1 }
islands = [{ id = 0, site = "trial" }, { id = 1, site = "trial" }]
data.sources = [
  { path = "data/web", prepare_from = "bundled:kjv", weight = 1 },
  { path = "CORPUS", weight = 1 },
]
stages = [
  { at_tokens = "6K", weights = { web = 0.8, prepared = 0.2 } },
  { at_tokens = "30K", weights = { web = 0.1, prepared = 0.9 } },
]
"""
MEETINGS = {
    "hub": 'transport = { kind = "hub", urls = ["https://127.0.0.1:PORT"] }',
    "lighthouse": 'lighthouse.address = "http://127.0.0.1:PORT"\ntransport.token_file = "run.token"',
}


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("meeting", MEETINGS)
def test_a_cooldown_finishes_beside_its_run_with_the_mixture_that_validate_prints(
    meeting, tmp_path_factory, corpus
):
    host = tmp_path_factory.mktemp("host")
    (host / "sites").mkdir()
    (host / "sites/trial.toml").write_text(SITE)
    text = MAIN.replace("CORPUS", str(corpus)) + MEETINGS[meeting].replace("PORT", str(free_port()))
    variables = {"PATH": PATH, "no_proxy": "127.0.0.1"}
    at_host = {"cwd": host, "env": offline() | variables, "text": True}
    cooldown = ("branch", "main.toml", "--at", "20K", "--cooldown", "20K", "--port", str(free_port()))

    with ExitStack() as stack:
        logins = []
        for island in range(2):
            cluster = Cluster(tmp_path_factory.mktemp("cluster"))
            stack.callback(cluster.stop)
            logins.append(LoginNode(tmp_path_factory.mktemp("home"), cluster, island, **variables))
        for folder in (host, *(login.folder for login in logins)):
            (folder / "main.toml").write_text(text)
            (folder / "run.token").touch(0o600)
            (folder / "run.token").write_text("0" * 32)

        def serve(file):
            server = ["hub", "serve"] if meeting == "hub" else ["lighthouse"]
            stack.callback(
                stack.enter_context(subprocess.Popen([PROGRAM, *server, file], **at_host)).terminate
            )

        def start(name, ending):
            for island, login in enumerate(logins):
                if meeting == "hub":
                    shutil.copytree(host / f"sites{ending}/island-{island}", login.folder, dirs_exist_ok=True)
                    login("bash", f"commands{ending}.txt", timeout_s=HANG_S)
                else:
                    login(PROGRAM, "slurm", "submit", f"{name}.toml", f"--island={island}", timeout_s=HANG_S)

        if meeting == "hub":
            subprocess.run([PROGRAM, "hub", "init", "main.toml"], check=True, **at_host)
        serve("main.toml")
        start("main", "")
        keeper = host if meeting == "hub" else logins[0].folder
        place = keeper / "outputs/main" / ("syncer" if meeting == "hub" else "island-0/checkpoint")
        until(
            lambda: any(20_000 in one.marks for one in list_milestones(place / "milestones")), "a milestone"
        )
        if meeting == "hub":
            subprocess.run([PROGRAM, *cooldown], check=True, **at_host)
        else:
            logins[0](PROGRAM, *cooldown, timeout_s=HANG_S)
            for folder in (host, logins[1].folder):
                shutil.copy(keeper / "anneal.toml", folder)
        for login in logins:
            if login.folder != keeper:
                shutil.copytree(keeper / "anneal.origin", login.folder / "anneal.origin")
        serve("anneal.toml")
        start("anneal", "-anneal")
        for login in logins:
            login.cluster.until(lambda login=login: not login.cluster.jobs(), 2 * HANG_S)

        for island, login in enumerate(logins):
            main, anneal = (
                [event["t"] for event in login.run(name).events(island, "inner")]
                for name in ("main", "anneal")
            )
            beside = sum(anneal[0] < time < anneal[-1] for time in main)
            print(
                f"island {island}: the run made {beside} steps during the cooldown's {len(anneal)}, and ended "
                f"{main[-1] - anneal[-1]:.0f} s after it"
            )
            assert beside > len(anneal) / 2

        for name in ("main", "anneal"):
            runs = [login.run(name) for login in logins]
            assert [run.state(island)["state"] for island, run in enumerate(runs)] == ["done", "done"]
            said = logins[0](PROGRAM, "validate", f"{name}.toml", "--island=0", timeout_s=HANG_S)
            planned = float(re.search(r"Source data/web: ([0-9.]+)%", said)[1]) / 100
            audit = json.loads(
                logins[0](PROGRAM, "data", "audit", *(str(run.path) for run in runs), "--json")
            )
            consumed = sum((Counter(each["consumed"]) for each in audit["mixtures"]), Counter())
            share = consumed["web"] / consumed.total()
            print(f"{name}: validate says {planned:.1%} web, and the audit {share:.1%}")
            # A stage begins up to two sync intervals after its threshold, which are 3% of the main run.
            assert share == pytest.approx(planned, abs=0.03 if name == "main" else 0.02)
            assert not any(each["repeated"] for each in audit["epochs"])
        assert planned == 0.8
        assert not any(logins[0].folder.glob("outputs/anneal/island-0/origins"))
