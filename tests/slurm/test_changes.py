"""Every row of the table in docs/guides/changes.md, typed as it stands, in one run on real Slurm.

The sites are folders that share a cluster. Their jobs are submitted on hold, and the test plays the queue.
"""

import re
import shutil
import subprocess
import tomllib
from contextlib import suppress

import pytest
import tomli_w

from harness.ports import free_port
from harness.real_run import offline
from tests.helpers.doc_pages import DOCS, PATH
from tests.helpers.timeouts import HANG_S, until
from tests.slurm.login_node import LoginNode
from torchtitan_diloco.data.preparing.prepare import prepare

PROFILE = 'accelerator = "none"\ncpus_per_task = 1\nsignal_margin_s = 120\nnetwork = "{}"\n'
PATHS = {
    "With a hub": ("outbound", "hub serve run.toml --restart"),
    "With a Lighthouse": ("mutual", "lighthouse run.toml --restart"),
}
BUDGET = 10_000_000


def table(column):
    """Return the cells of a column in either table, by the text of each row's first cell."""
    paragraphs = (DOCS / "guides/changes.md").read_text().split("\n\n")
    (text,) = (each for each in paragraphs if f"| {column} |" in each)
    lines = [line for line in text.splitlines() if line.startswith("| ")]
    header, *rows = (line.strip("| ").split(" | ") for line in lines)
    return {re.sub(r"\[(.*)\]\(.*\)", r"\1", row[0]): row[header.index(column)] for row in rows}


class Campaign:
    """The host and the sites of a run. ``left`` has the rows that have not been followed yet."""

    def __init__(self, column, cluster, folders):
        network, self._serve = PATHS[column]
        self.has_hub = "hub" in column
        self.cluster = cluster
        self.rows = table("Steps")
        self.commands = table(column)
        self.left = set(self.rows)
        self.host = LoginNode(folders.mktemp("host"), cluster, PATH=PATH)
        self.sites = [LoginNode(folders.mktemp("site"), cluster, island, PATH=PATH) for island in range(3)]
        self.runs = [site.run("run") for site in self.sites]
        self.file = self.host.folder / "run.toml"
        self._server = None
        (self.host.folder / "sites/trial.toml").write_text(PROFILE.format(network))

    def follow(self, row, *islands, code=0):
        """Follow a row for these sites, and return all that it prints. With ``code``, the sites' commands must fail."""
        self.left.discard(row)
        said = ""
        for line in self.rows[row].split("<br>"):
            place, _, steps = line.partition(": ")
            assert place in ("Host", "Each site") or (place == "That site" and len(islands) == 1)
            for island in islands[:1] if place == "Host" else islands:
                for step in steps.split(", "):
                    said += self._do(step, island, place == "Host", code) or ""
        print(f"---- {row}\n{said}")
        return said

    def _do(self, step, island, on_host, code):
        cell = self.commands.get(step.capitalize(), "")
        if cell == "Not needed":
            return None
        if cell.endswith("`"):  # the data is prepared already, so only a cell's last command is needed
            command = re.sub(r"\bN\b", str(island), cell.split("`")[-2])
            shell = self.host if on_host else self.sites[island]
            return shell("bash", "-c", command, code=0 if on_host else code, timeout_s=HANG_S)
        return {
            "copy": lambda: self._copy(island),
            "wait for the job's end": lambda: self.cluster.until(lambda: not self.jobs(island), HANG_S),
            "restart the server": self.restart_server,
        }[step]()

    def _copy(self, island):
        folder = self.sites[island].folder
        if self.has_hub:
            shutil.copytree(self.host.folder / f"sites/island-{island}", folder, dirs_exist_ok=True)
        else:
            for name in ("run.toml", "run.token", "sites/trial.toml"):
                shutil.copy(self.host.folder / name, folder / name)

    def restart_server(self):
        self.stop_server()
        with open(self.host.folder / "server.log", "ab") as log:
            self._server = subprocess.Popen(
                ["torchtitan-diloco", *self._serve.split()],
                cwd=self.host.folder,
                env=offline() | {"PATH": PATH},
                stderr=log,
            )

    def stop_server(self):
        if self._server:
            self._server.terminate()
            self._server.wait(HANG_S)

    def edit(self, change):
        run = tomllib.loads(self.file.read_text())
        change(run)
        self.file.write_text(tomli_w.dumps(run))

    def jobs(self, island):
        rows = (row.split() for row in self.cluster("squeue", "-h", "-o", "%A %j").splitlines())
        return sorted(int(job) for job, name in rows if name.endswith(f"-island-{island}"))

    def events(self, island, job, kind):
        return [e for e in self.runs[island].events(island, kind) if e["incarnation"].startswith(f"{job}-")]

    def next_job(self, island):
        """Release a site's first pending job, and return it once the run has merged its work."""
        job = next(job for job in self.jobs(island) if self.cluster.jobs().get(job) == "PENDING")
        self.cluster("scontrol", "release", str(job))

        def is_merged():
            assert job in self.cluster.jobs(), self.runs[island].log(job)[-4000:]
            return any(
                e["committed"] and island in e["participants"] for e in self.events(island, job, "round")
            )

        self.cluster.until(is_merged, HANG_S)
        return job

    def end_at_walltime(self, island, job):
        self.cluster("scancel", "--batch", "--signal=USR1", str(job))
        assert self.runs[island].end_of(job) == ("FAILED", "75:0")


@pytest.fixture(params=PATHS, ids=["hub", "lighthouse"])
def campaign(request, cluster, tmp_path_factory):
    campaign = Campaign(request.param, cluster, tmp_path_factory)
    yield campaign
    with suppress(AssertionError):
        cluster("scancel", *map(str, cluster.jobs()))
        cluster.until(lambda: not cluster.jobs())
    campaign.stop_server()


def shrink(run, corpora):
    """Make the model, its batch and the waits small. The transport and the islands' number stay."""
    shape = {"n_layers": 1, "dim": 32, "n_heads": 2, "ffn_dim": 64}
    run["model"] = {"name": "llama3", "hf_assets_path": "bundled:bpe2048", **shape}
    run["data"]["sources"] = [{"path": str(path), "weight": 1.0} for path in corpora]
    run["training"] = {"seq_len": 64, "local_batch_size": 2, "tokens": BUDGET, "steps": 50_000}
    run["semi_sync"] |= {"sync_every": 5, "fragments": 1, "overlap": 0}
    run["validation"] = {"enable": False}
    run["debug"] = {"pace_step_seconds": 0.3}
    run["slurm"] |= {"time": "2:00:00", "directives": ["--hold"]}
    if "urls" in run["transport"]:
        run["island"]["found_after_s"] = 1
    else:
        run["lighthouse"]["heartbeat_timeout_s"] = 15.0


def move(run):
    port = free_port()
    if "urls" in run["transport"]:
        run["transport"]["urls"] = [f"https://127.0.0.1:{port}"]
    else:
        run["lighthouse"]["address"] = f"http://127.0.0.1:{port}"


@pytest.mark.timeout(1800)
def test_each_edit_reaches_the_next_job_or_is_refused_at_once(campaign, corpus, tmp_path):
    cluster, runs, follow, edit = campaign.cluster, campaign.runs, campaign.follow, campaign.edit
    for name in ("second", "other"):
        (tmp_path / f"{name}.txt").write_text(
            "\n\n".join(f"The {name} had {n} sons. " * 9 for n in range(2000))
        )
        prepare([tmp_path / f"{name}.txt"], "bundled:bpe2048", 64, tmp_path / name)
    sites = f"--sites trial trial --step-s 0.3 --wan 1Gbit,25ms --host 127.0.0.1:{free_port()} --nodes 1"
    campaign.host("torchtitan-diloco", "init", *sites.split(), timeout_s=HANG_S)
    edit(lambda run: shrink(run, [corpus, tmp_path / "second"]))
    for island in (0, 1):  # the first start has the commands of a new site
        follow("A new site", island)
    campaign.restart_server()
    job = campaign.next_job(0)
    assert len(runs[0].ranks()) == 1

    edit(lambda run: run["islands"][0].update(nodes=2))
    assert f"job {job} is running, and still differs in --nodes" in follow("Nodes", 0)
    queued = campaign.jobs(0)
    edit(lambda run: run["islands"][0].update(slurm={"time": "1:00:00"}))
    follow("Walltime", 0)
    assert campaign.jobs(0) == queued and len(queued) == 10

    # Other tokens are refused, and the jobs that follow show that nothing of this edit has reached them.
    edit(lambda run: run["data"]["sources"][1].update(path=str(tmp_path / "other")))
    campaign.end_at_walltime(0, job)
    assert "start a branch" in follow("The corpus", 0, code=2) and campaign.jobs(0) == queued[1:]
    edit(lambda run: run["data"]["sources"][1].update(path=str(tmp_path / "second"), weight=3.0))
    job = campaign.next_job(0)
    assert len(runs[0].ranks()) == 2
    (start,) = campaign.events(0, job, "start")
    assert 3000 < start["deadline"] - start["t"] < 3600
    assert list(campaign.events(0, job, "mixture")[0]["weights"].values()) == [1, 1]
    follow("The corpus", 0, 1)

    edit(lambda run: run["islands"].append({"id": 2, "site": "trial", "nodes": 1}))
    follow("A new site", 2)
    added = campaign.next_job(2)
    slot = max(runs[2].digests(2))
    assert until(lambda: runs[0].digests(0).get(slot), "the same slot at site 0") == runs[2].digests(2)[slot]
    follow("A retired site", 2)
    assert runs[2].end_of(added) == ("FAILED", "75:0") and not campaign.jobs(2)
    if campaign.has_hub:
        until(lambda: "retired" in campaign.host("torchtitan-diloco", "status", "run.toml"), "its retirement")

    edit(move)
    follow("The host's address", 0, 1)
    edit(lambda run: run["training"].update(tokens=2 * BUDGET))
    follow("The length", 0, 1)
    job = campaign.next_job(1 if campaign.has_hub else 0)  # with a Lighthouse, only site 0 has the model
    if not campaign.has_hub:
        other, job = job, campaign.next_job(1)
        campaign.end_at_walltime(0, other)
    assert list(campaign.events(1, job, "mixture")[0]["weights"].values()) == [1, 3]
    until(lambda: 2 * BUDGET in [e["tokens"] for e in campaign.events(1, job, "budget")], "the higher budget")

    lost = max(runs[0].digests(0))
    queued = campaign.jobs(0)
    shutil.rmtree(campaign.sites[0].folder / "outputs")
    assert "is created again" in follow("A purge", 0) and set(queued) <= set(campaign.jobs(0))
    job = campaign.next_job(0)
    slot = min(runs[0].digests(0))
    assert slot > lost
    assert until(lambda: runs[1].digests(1).get(slot), "the same slot at site 1") == runs[0].digests(0)[slot]
    assert list(campaign.events(0, job, "mixture")[0]["weights"].values()) == [1, 3]
    assert not campaign.left and all(cluster.job(each)["Restarts"] == "0" for each in campaign.jobs(0))
