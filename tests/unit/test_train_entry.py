"""The entry point reports startup errors in one line and records whether a restart may help."""

import io
import json
import os
import socket
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from tests.helpers import tiny
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco import train
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import HubRefusal
from torchtitan_diloco.observe.reading import HUB, read_state
from torchtitan_diloco.store.events import INCARNATION

QUICKSTART = Path(__file__).parents[2] / "train_configs" / "quickstart.toml"


@pytest.mark.real_processes
def test_without_torchrun_it_gives_the_command(tmp_path: Path) -> None:
    environment = {k: v for k, v in os.environ.items() if k not in ("RANK", "LOCAL_RANK", "WORLD_SIZE")}
    arguments = ["--job.config_file", str(QUICKSTART), "--training.steps", "3"]
    done = subprocess.run(
        [sys.executable, "-m", "torchtitan_diloco.train", *arguments],
        cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=HANG_S, check=False,
    )  # fmt: skip
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert line.startswith("error: this process was not started by torchrun (RANK, LOCAL_RANK, WORLD_SIZE")
    assert f"`torchrun --nproc_per_node 1 -m torchtitan_diloco.train {' '.join(arguments)}`" in line
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "wrong, phase",
    [
        (("data.sources", '[{"path": "nowhere"}]'), "access"),  # which may only not be mounted
        (("model.hf_assets_path", "nowhere"), "access"),
        (("semi_sync.method", "diloco"), ""),  # without an address of a Lighthouse
    ],
)
def test_a_trainer_reports_its_error_and_whether_a_restart_may_help(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    wrong: tuple[str, str],
    phase: str,
) -> None:
    """By this word `run` and jobs stop the requeuing; jobs try again, a few times, what is a matter of access."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(INCARNATION, "first")
    monkeypatch.setattr(train, "die_with_parent", lambda: None)
    monkeypatch.setattr(train, "end", sys.exit)
    settings = {
        "job.name": "trial",
        "semi_sync.method": "none",
        "semi_sync.num_islands": "1",
        "lighthouse.address": "",
    }
    words = [word for name, value in (settings | dict([wrong])).items() for word in (f"--{name}", value)]
    with tiny.single_rank(), pytest.raises(SystemExit) as ended:
        train.main(["--job.config_file", str(QUICKSTART), *words])
    assert ended.value.code == 2
    folder = tmp_path / "outputs" / "trial" / "island-0"
    state = read_state(folder)
    assert state is not None and state.state == "fatal"
    assert json.loads((folder / "state.json").read_text())["phase"] == phase
    assert (wrong[0] if phase else "lighthouse.address") in state.reason
    assert f"error: {state.reason}\n" in capsys.readouterr().err


@pytest.mark.parametrize(
    "method",
    [pytest.param("decoupled", marks=pytest.mark.ci), pytest.param("gossip", marks=pytest.mark.slow)],
)
def test_a_trainer_records_that_its_hub_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    """A job requeues itself by the cause, and the script of an earlier release by the phase."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(INCARNATION, "first")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(train, "die_with_parent", lambda: None)
    monkeypatch.setattr(train, "end", sys.exit)
    Path("text.txt").write_text("In the beginning was the word. " * 2000)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        settings = {
            "job.name": "trial",
            "data.sources": '[{"path": "corpus", "prepare_from": "text.txt"}]',
            "validation.enable": "false",
            "semi_sync.method": method,
            "transport.kind": "hub",
            "transport.urls": f'["http://127.0.0.1:{closed.getsockname()[1]}"]',
            "lighthouse.patience_s": "1",
        }
        words = [f"--{key}={value}" for key, value in settings.items()]
        with tiny.single_rank(), pytest.raises(SystemExit):
            train.main(["--job.config_file", str(QUICKSTART), *words])
    state = read_state(tmp_path / "outputs" / "trial" / "island-0")
    assert (state.state, state.phase, state.cause) == ("resume", "membership wait", HUB), state
    assert state_and_alerts("outputs/trial") == ("stopped", ["not_joined"])


def test_a_new_run_that_weighs_only_some_sources_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(INCARNATION, "first")
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    monkeypatch.setattr(train, "die_with_parent", lambda: None)
    monkeypatch.setattr(train, "end", sys.exit)
    sources = '--data.sources=[{"path": "a", "weight": 2}, {"path": "b"}]'
    with tiny.single_rank(), pytest.raises(SystemExit):
        train.main(["--job.config_file", str(QUICKSTART), "--job.name=trial", sources])
    assert "is not set for b" in read_state(tmp_path / "outputs/trial/island-0").reason


def state_and_alerts(run: str) -> tuple[str, list[str]]:
    """Return the state of island 0 and the kinds of the alerts, for a run that fails `status --check`."""
    with redirect_stdout(io.StringIO()) as output:
        assert dispatch(["status", run, "--json"]) == 0
    assert dispatch(["status", run, "--check"]) not in (0, 2)
    status = json.loads(output.getvalue())
    return status["islands"][0]["state"], [alert["kind"] for alert in status["alerts"]]


@pytest.mark.parametrize(
    "saved, expected", [(4, ("stopped", ["not_joined"])), (None, ("failed", ["failed"]))]
)
def test_a_job_that_its_hub_refuses_has_failed_only_if_it_does_not_requeue(
    tmp_path, monkeypatch, saved, expected
):
    monkeypatch.setenv(INCARNATION, "first")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(train, "last_checkpoint", lambda folder: saved)
    train.report(HubRefusal(), load_config(QUICKSTART), "config", "wrong token", tmp_path / "island-0")
    assert state_and_alerts(str(tmp_path)) == expected
    assert read_state(tmp_path / "island-0").cause == HUB


def test_an_island_whose_lighthouse_is_down_has_stopped_and_not_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(INCARNATION, "first")
    monkeypatch.setattr(train, "die_with_parent", lambda: None)
    monkeypatch.setattr(train, "end", sys.exit)
    with socket.socket() as closed, tiny.single_rank():
        closed.bind(("127.0.0.1", 0))
        address = f"--lighthouse.address=http://127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(SystemExit):
            train.main(["--job.config_file", str(QUICKSTART), address, "--lighthouse.patience_s=0.1"])
    state = read_state(tmp_path / "outputs/quickstart/island-0")
    assert (state.state, state.phase) == ("resume", "membership wait")
    dispatch(["status", "outputs/quickstart", "--json"])
    island = json.loads(capsys.readouterr().out)["islands"][0]
    assert island["state"] == "stopped" and "no Lighthouse answers" in island["reason"]
    assert dispatch(["status", "outputs/quickstart", "--check"]) != 0
    assert "its job could not join the run" in capsys.readouterr().out


@pytest.mark.parametrize(
    "nodes, said, interface", [("2", "", "lo"), ("2", "ib0", "ib0"), ("1", "", "")], ids=str
)
def test_gloo_meets_other_nodes_where_torchrun_has_and_not_where_the_hosts_name_leads(
    monkeypatch: pytest.MonkeyPatch, nodes: str, said: str, interface: str
) -> None:
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    monkeypatch.setenv("GROUP_WORLD_SIZE", nodes)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", said)
    train.prepare_node()
    assert os.environ["GLOO_SOCKET_IFNAME"] == interface


@pytest.mark.parametrize(
    "connected_from, interface",
    [("::ffff:10.1.0.1", "eth1"), ("10.1.0.1", "eth1"), ("127.0.0.1", "eth0")],
    ids=["IPv6 socket", "IPv4 socket", "no connection to another node"],
)
def test_a_head_node_whose_name_resolves_to_loopback_chooses_a_real_interface(
    monkeypatch: pytest.MonkeyPatch, connected_from: str, interface: str
) -> None:
    addresses = {"lo": "127.0.0.1", "down0": "10.3.0.1", "usb0": "169.254.0.2", "eth0": "10.2.0.1"}
    addresses["eth1"] = "10.1.0.1"
    found = {name: [SimpleNamespace(family=socket.AF_INET, address=ip)] for name, ip in addresses.items()}
    states = {name: SimpleNamespace(isup=name != "down0") for name in addresses}
    connections = [
        SimpleNamespace(laddr=SimpleNamespace(ip=ip, port=40000), raddr=peer, status="")
        for ip, peer in [("::", ()), ("127.0.0.1", ("itself",)), (connected_from, ("peer",))]
    ]
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: found)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: states)
    monkeypatch.setattr(psutil.Process, "net_connections", lambda *_: connections)
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    monkeypatch.setenv("MASTER_ADDR", "127.0.1.1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "")
    train.prepare_node()
    assert os.environ["GLOO_SOCKET_IFNAME"] == interface
