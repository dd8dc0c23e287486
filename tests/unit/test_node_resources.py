"""A job finds the cores and the network interface that a sync needs."""

import os
import socket
import time
from types import SimpleNamespace

import psutil
import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco import train
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.island.accelerator import VISIBLE, starved_job
from torchtitan_diloco.util import interfaces
from torchtitan_diloco.workflows.check.preflight import node
from torchtitan_diloco.workflows.check.preflight.rows import look


@pytest.fixture
def gpu_job(monkeypatch):
    for name in (*VISIBLE, "TORCHELASTIC_RUN_ID", "GROUP_WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    job = {"SLURM_JOB_ID": "7", "SLURM_GPUS_ON_NODE": "4", "LOCAL_WORLD_SIZE": "4", "LOCAL_RANK": "0"}
    for name, value in job.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(
    "cores, warns, alerts", [(1, True, True), (4, True, True), (5, True, False), (8, False, False)]
)
def test_a_job_with_too_few_cores_says_so_and_goes_on(gpu_job, monkeypatch, capsys, cores, warns, alerts):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(cores)))
    shortage = f"has {cores} of the 8 CPU cores for 4 ranks and a gateway"
    train.prepare_node()
    assert (shortage in capsys.readouterr().err) == warns
    assert (shortage in starved_job()) == alerts
    probes = [probe for probe in node.node_probes(RunConfig(), first=False) if probe.name == "CPU cores"]
    (row,) = look(probes, time.monotonic() + HANG_S)
    assert row.outcome == ("warn" if warns else "ok") and not row.is_defect


def test_a_rank_that_torchrun_has_bound_to_one_core_raises_no_alert(gpu_job, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "run")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)) if pid else {0})
    assert starved_job() == ""


@pytest.mark.parametrize(
    "routed, present, nccl, expected",
    [
        ("eno1", "ibp12s0 ibp101s0", "", "ibp12s0"),
        ("eno1", "hsn0 hsn1", "", "hsn0"),
        ("ib1", "ib0", "", "ib1"),
        ("lo", "ib0", "", "lo"),
        ("eno1", "ib0:down ib1:unaddressed ib2", "", "ib2"),
        ("eno1", "docker0 ens5", "", "eno1"),  # they are faster, but may not reach the other nodes
        ("eno1", "ib0 ib1", "=ib1", "ib1"),
        ("eno1", "ib0", "eno", "eno1"),
        ("eno1", "ib0 ens5", "^ib,lo", "eno1"),
        ("eno1", "ib0", "^docker", "ib0"),
        ("eno1", "ens5 ens6", "ens,", "ens5"),
        ("ens5", "eno1", "eno1", "ens5"),
        ("eno1", "ib0", "missing", "eno1"),
    ],
)
def test_gloo_takes_the_fast_interface_unless_nccl_must_avoid_it(
    monkeypatch, routed, present, nccl, expected
):
    states = dict(entry.partition(":")[::2] for entry in [routed, *present.split()])
    addresses = {}
    stats = {}
    for name, state in states.items():
        address = "169.254.0.1" if state == "unaddressed" else "10.0.0.1"
        addresses[name] = [SimpleNamespace(family=socket.AF_INET, address=address)]
        stats[name] = SimpleNamespace(isup=state != "down", speed=1000 if name == "eno1" else 100_000)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: stats)
    monkeypatch.setattr(interfaces, "interface_between_nodes", lambda master: routed)
    job = {
        "GROUP_WORLD_SIZE": "2",
        "MASTER_ADDR": "head",
        "GLOO_SOCKET_IFNAME": "",
        "NCCL_SOCKET_IFNAME": nccl,
    }
    for name, value in job.items():
        monkeypatch.setenv(name, value)
    assert interfaces.choose_interface() == os.environ["GLOO_SOCKET_IFNAME"] == expected


def test_nccls_file_counts_where_its_variable_is_not_set(monkeypatch, tmp_path):
    (tmp_path / "nccl.conf").write_text(
        "# NCCL_SOCKET_IFNAME=ib0\nNCCL_DEBUG=WARN\nNCCL_SOCKET_IFNAME=^=ib0\n"
    )
    monkeypatch.setattr(interfaces, "SYSTEM_CONF", tmp_path / "nccl.conf")
    monkeypatch.setattr(interfaces, "usable_interfaces", lambda: {"eno1": "", "ib0": "", "ib1": ""})
    monkeypatch.setattr(interfaces, "interface_between_nodes", lambda master: "eno1")
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    job = {
        "GROUP_WORLD_SIZE": "2",
        "MASTER_ADDR": "head",
        "GLOO_SOCKET_IFNAME": "",
        "NCCL_CONF_FILE": "missing",
    }
    for name, value in job.items():
        monkeypatch.setenv(name, value)
    assert interfaces.choose_interface() == "ib1"
