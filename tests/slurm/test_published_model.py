"""Whatever happens to the jobs, `milestones.export` ends with the final model, and with nothing of a discarded history."""

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch

from harness.ports import free_port
from harness.real_run import offline
from tests.helpers.timeouts import HANG_S, port_of
from tests.slurm.cluster import Cluster
from tests.slurm.login_node import LoginNode
from tests.unit.workflows.export.test_export import read
from torchtitan_diloco import cli
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.alerts import find_alerts
from torchtitan_diloco.store.folder import step_folders, step_of
from torchtitan_diloco.store.milestone_progress import progress_in
from torchtitan_diloco.store.milestones import list_milestones

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CONFIG = """
job = {{ name = "{name}" }}
model = {{ name = "llama3", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 64, hf_assets_path = "bundled:bpe2048" }}
data.sources = [{{ path = "{corpus}" }}]
training = {{ local_batch_size = 1, seq_len = 64, mixed_precision_param = "float32", {length} }}
lr_scheduler = {{ warmup_steps = 0, decay_ratio = 0.0 }}
metrics.log_freq = 1
checkpoint = {{ enable = true, interval = 2 }}
milestones = {{ interval = {interval}, keep = 0, export = true, command = ["sh", "command.sh"] }}
semi_sync = {{ method = "{method}", num_islands = {islands}, sync_every = 2, guard.mode = "off" }}
slurm.time = "00:30:00"
{path}
"""
PATHS = {
    "diloco": 'lighthouse = {{ address = "http://127.0.0.1:{port}", heartbeat_timeout_s = 30, overtake = {overtake} }}',
    "decoupled": 'transport = {{ kind = "hub", urls = ["http://127.0.0.1:{port}"] }}\nhub.bind = "127.0.0.1:{port}"',
}
COMMAND = """
echo $DILOCO_MILESTONE_STEP >> begun
while [ -e hold ]; do sleep 0.2; done
echo "{{\\"step\\": $DILOCO_MILESTONE_STEP}}" > $DILOCO_SCORES_PATH
{launch}
"""
PUBLISH = "test -e $DILOCO_EXPORT_PATH/config.json"
WITHIN_S = 240


class Campaign:
    """A run whose islands are jobs of one user, with its hub or its Lighthouse."""

    def __init__(self, home: Path, cluster: Cluster, corpus: Path, method: str) -> None:
        self.home = home
        self.cluster = cluster
        self.has_hub = method == "decoupled"
        self.login = LoginNode(home, cluster, settings=(), no_proxy="127.0.0.1")
        self.hold = home / "hold"
        self._corpus = corpus
        self._method = method
        self._server: subprocess.Popen[bytes] | None = None
        self.set_command(PUBLISH)

    def set_command(self, launch: str) -> None:
        (self.home / "command.sh").write_text(COMMAND.format(launch=launch))

    def begin(self, length: str, interval: int, islands: int = 1, name: str = "trial") -> None:
        """Write the file of a new run, and start its server."""
        self.stop_server()
        self._port = free_port()
        path = PATHS[self._method].format(port=self._port, overtake=str(islands > 1).lower())
        values = {"corpus": self._corpus, "method": self._method, "interval": interval, "islands": islands}
        (self.home / "trial.toml").write_text(CONFIG.format(name=name, length=length, path=path, **values))
        self.run = self.login.run(name)
        self.folder = self.run.path / ("syncer" if self.has_hub else "island-0/checkpoint") / "milestones"
        self.start_server()

    def start_server(self) -> None:
        port_file, log = self.home / "port", self.home / "server.log"
        port_file.unlink(missing_ok=True)
        command = ["hub", "serve"] if self.has_hub else ["lighthouse", "--bind", f"127.0.0.1:{self._port}"]
        with log.open("ab") as output:
            self._server = subprocess.Popen(
                [sys.executable, "-m", "torchtitan_diloco", *command, "trial.toml", "--port-file", "port"],
                cwd=self.home,
                env=offline() | {"SLURM_CONF": str(self.cluster.conf)},
                stdout=output,
                stderr=output,
            )
        port_of(self._server, port_file, log)

    def stop_server(self) -> None:
        """Signal the server and everything that it has started, as systemd does."""
        if self._server is not None:
            for process in [*psutil.Process(self._server.pid).children(True), self._server]:
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(signal.SIGTERM)
            self._server.wait(HANG_S)
            self._server = None

    def submit(self, *settings: str, island: int = 0, pace_s: float = 0) -> int:
        self.login.island = island
        return self.login.submit(self.run.path.name, "--debug.pace_step_seconds", str(pace_s), *settings)[0]

    def finish(self, job: int) -> None:
        assert self.run.end_of(job, WITHIN_S) == ("COMPLETED", "0:0"), self.run.logs()[-4000:]

    def drain(self, job: int, island: int = 0) -> None:
        self.login.slurm("drain", self.run.path.name, "--island", str(island))
        assert self.run.end_of(job) == ("FAILED", "75:0")

    def command(self, *words: str) -> None:
        self.login(sys.executable, "-m", "torchtitan_diloco", *words)

    def until(self, holds: Callable[[], object]) -> None:
        self.cluster.until(holds, WITHIN_S)

    def begun(self) -> list[int]:
        file = self.home / "begun"
        return list(map(int, file.read_text().split())) if file.exists() else []

    def published(self) -> list[int]:
        return list(map(step_of, step_folders(self.folder / "exports")))

    def alerts(self) -> str:
        found = find_alerts(read_folders(self.run.path))
        return "\n".join(one.message for one in found if one.kind == "milestone_command" and one.active)

    def await_commands(self) -> None:
        def have_ended() -> bool:
            progress = progress_in(self.folder)
            return bool(progress) and all(one.time <= progress.done for one in list_milestones(self.folder))

        self.until(lambda: not self.cluster.jobs() and have_ended())

    def check(self, steps: list[int] | None = None) -> None:
        """Compare everything that is published with the means of the run's own history."""
        self.await_commands()
        kept = list_milestones(self.folder)
        log = (self.folder / "command.log").read_text()
        assert self.published() == [one.step for one in kept] == (steps or self.published()), log
        digests = [[each["digest"] for each in state["fragments"]] for state in self._final_states()]
        assert digests and all(
            each == [one["digest"] for one in kept[-1].outer["fragments"]] for each in digests
        )
        for one in kept:
            expected = self.home / f"expected-{one.step}"
            options = [
                "--step",
                str(one.step),
                "--average",
                "auto",
                "--hub" if self.has_hub else "--island=0",
            ]
            assert cli.dispatch(["export", str(self.run.path), "-o", str(expected), *options]) == 0
            torch.testing.assert_close(
                read(self.folder / f"exports/step-{one.step}"), read(expected), rtol=0, atol=0
            )
        assert [one.scores for one in read_folders(self.run.path).scores] == [
            {"step": one.step} for one in kept
        ]
        assert (self.folder / "exports/latest").readlink().name == kept[-1].path.name
        self.stop_server()
        assert not self.alerts()

    def _final_states(self) -> Iterator[dict]:
        for island in self.run.path.glob("island-*"):
            step = json.loads((island / "state.json").read_text())["step"]
            yield json.loads((island / f"checkpoint/step-{step}/outer.json").read_text())["outer"]


def interrupted(campaign: Campaign, stop: Callable[[int], None]) -> None:
    campaign.begin("steps = 10", interval=4)
    campaign.hold.touch()
    job = campaign.submit(pace_s=6)  # the first export must end before the run does
    campaign.until(campaign.begun)
    stop(job)
    assert "ended with code" not in campaign.alerts()
    assert campaign.has_hub or "has yet to run" in campaign.alerts()
    campaign.hold.unlink()
    campaign.finish(campaign.submit())
    campaign.check([4, 8, 10])
    assert json.loads((campaign.folder / "exports/step-10/averaged.json").read_text()) == {"steps": [8, 10]}


def walltime_stop(campaign: Campaign) -> None:
    def warn(job: int) -> None:
        campaign.cluster("scancel", "--full", "--signal=USR1", str(job))
        assert campaign.run.end_of(job) == ("FAILED", "75:0")

    interrupted(campaign, warn)


def drain(campaign: Campaign) -> None:
    def stop_everything(job: int) -> None:
        campaign.drain(job)
        campaign.stop_server()
        assert "has yet to run" in campaign.alerts()
        campaign.start_server()

    interrupted(campaign, stop_everything)


def branch(campaign: Campaign) -> None:
    campaign.begin("steps = 20", interval=20, name="origin")
    campaign.finish(campaign.submit())
    campaign.await_commands()
    origin = f"--checkpoint.initial_load_path={campaign.folder}/step-20"
    campaign.begin("steps = 30", interval=4)
    campaign.finish(campaign.submit(origin, "--checkpoint.initial_load_model_only=false", pace_s=0.3))
    campaign.check([24, 28, 30])
    assert json.loads((campaign.folder / "exports/step-30/averaged.json").read_text()) == {"steps": [28, 30]}


def rollback(campaign: Campaign) -> None:
    campaign.begin("steps = 6", interval=4)
    campaign.finish(campaign.submit())
    campaign.await_commands()
    assert campaign.published() == [4, 6]
    campaign.command("rollback", str(campaign.run.path), "--step", "4", "--skip-data")
    campaign.finish(campaign.submit("--training.steps=8"))
    campaign.check([4, 8])


def overtaking(campaign: Campaign) -> None:
    """Island 0 leads, and is queued while island 1 passes it. A hub has one history, so nothing is lost there."""
    campaign.begin("steps = 10000, tokens = 640000", interval=12, islands=2)
    run = campaign.run
    merges = lambda island: [
        event["participants"] for event in run.events(island, "round") if event["committed"]
    ]
    first, second = (campaign.submit(island=island, pace_s=1) for island in (0, 1))
    campaign.until(lambda: [0, 1] in merges(1))
    campaign.drain(second, island=1)
    campaign.until(lambda: max(campaign.published(), default=0) > run.step(1) + 2)
    lead = campaign.published()[-1]
    campaign.drain(first)

    second = campaign.submit(island=1, pace_s=1)
    campaign.until(lambda: run.step(1) > max(run.step(0), lead + 12))
    if not campaign.has_hub:
        campaign.until(lambda: "was not in the run" in campaign.alerts())
    seen = len(merges(0))
    first = campaign.submit(pace_s=1)
    campaign.until(lambda: [0, 1] in merges(0)[seen:])
    campaign.command("amend", "trial.toml", "--training.tokens", "1280")
    campaign.finish(first)
    campaign.finish(second)
    campaign.check()
    assert (lead in campaign.published()) == campaign.has_hub


def two_nodes(campaign: Campaign) -> None:
    """The command submits a job, as the guide advises, and the training job ends without waiting for it."""
    campaign.set_command(f"sbatch --wait --output=score-%j.log --wrap 'srun {PUBLISH}'")
    campaign.begin("steps = 6", interval=4)
    campaign.hold.touch()
    campaign.finish(campaign.submit("--slurm.nodes=2"))
    assert campaign.has_hub or "has yet to run to its end for step 4, 6" in campaign.alerts()
    assert [campaign.cluster.job(job)["NumCPUs"] for job in campaign.cluster.jobs()] == ["1"] * (
        not campaign.has_hub
    )
    campaign.hold.unlink()
    campaign.check([4, 6])


@pytest.mark.parametrize("method", PATHS)
@pytest.mark.parametrize("situation", [walltime_stop, drain, branch, rollback, overtaking, two_nodes])
def test_the_final_model_is_published(
    cluster: Cluster, corpus: Path, tmp_path: Path, method: str, situation: Callable[[Campaign], None]
) -> None:
    campaign = Campaign(tmp_path, cluster, corpus, method)
    try:
        situation(campaign)
    finally:
        campaign.stop_server()
        for job in cluster.jobs():
            cluster("scancel", str(job))
