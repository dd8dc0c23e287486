"""``selftest --site`` on a real Slurm."""

import sys

import psutil
import pytest

from tests.slurm.login_node import SITE, LoginNode

SELFTEST = (sys.executable, "-m", "torchtitan_diloco", "selftest", "--site=trial")


@pytest.fixture
def login(tmp_path, cluster) -> LoginNode:
    return LoginNode(tmp_path, cluster)


def set_profile(login: LoginNode, lines: str) -> None:
    (login.folder / "sites/trial.toml").write_text(SITE + lines)


def test_the_report_of_the_job_is_printed(login):
    set_profile(login, "gpus_per_node = 2")
    options = ("--nodes=2", "--only=fabric,cpu", "--output=it passes", "--optimizer.beta2=0.99")
    printed = login(*SELFTEST, *options, timeout_s=400)
    assert "pass  fabric" in printed and "4 ranks on 2 nodes over gloo" in printed
    assert "gather over Gloo" in printed and "Gloo carries the weights of a sync over" in printed
    assert "optimizer.beta2 = 0.99" in printed
    assert "pass  cpu" in printed and "torchft" in printed and "selftest passed" in printed


def test_a_job_that_cannot_start_python_fails_with_its_log(login):
    printed = login(*SELFTEST, "--slurm.python=/missing/python", "--output=fails", code=1)
    assert "ended without a report" in printed and "/missing/python" in printed


@pytest.mark.parametrize(
    "line, expected",
    [
        ("fabric_gbit = 100_000", "of the profile's fabric_gbit (100000); below 10%"),
        ('gloo_ifname = "hsn9"', "hsn9"),
    ],
)
def test_a_fabric_that_differs_from_the_profile_fails(login, line, expected):
    set_profile(login, line)
    printed = login(*SELFTEST, "--only=fabric", code=1, timeout_s=400)
    assert "fail  fabric" in printed and expected in printed


FAULT = """
import os, time
if os.environ.get("RANK") == "1":
    import torch.distributed as dist
    original = dist.all_to_all_single
    def faulty(output, *arguments, **options):
        {}
    dist.all_to_all_single = faulty
"""


@pytest.mark.parametrize(
    "fault, timeout_s, expected",
    [
        ("original(output, *arguments, **options); output[7] += 1", 300, "received wrong values"),
        pytest.param("time.sleep(600)", 40, "timed out after 40 s", marks=pytest.mark.timed),
    ],
    ids=["corruption", "hang"],
)
def test_a_faulty_collective_on_the_other_node_is_named(login, fault, timeout_s, expected):
    (login.folder / "sitecustomize.py").write_text(FAULT.format(fault))
    set_profile(login, f'env = ["PYTHONPATH={login.folder}"]')
    printed = login(*SELFTEST, "--only=fabric", f"--timeout={timeout_s}", code=1, timeout_s=400)
    assert "the all-to-all did not finish" in printed and expected in printed
    commands = [" ".join(process.info["cmdline"] or []) for process in psutil.process_iter(["cmdline"])]
    assert [command for command in commands if f"fabric_probe {login.folder}" in command] == []
