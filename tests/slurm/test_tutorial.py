"""The commands of docs/tutorial.md, from a wheel and outside the checkout."""

import os
import shutil
import subprocess
import sys

import pytest

from benchmarks.harness.real_run import REPO, RunFolder, offline
from tests.helpers.wheel import install
from tests.slurm.tutorial import Shell, blocks

pytestmark = [pytest.mark.real_processes, pytest.mark.timeout(1500)]

UNSHARE = ["unshare", "--net", "--uts", "--mount", "--pid", "--mount-proc", "--fork", "--kill-child"]
# Arguments: a file for /etc/hosts, and the command. As the first process, bash collects the orphans.
ENTER = """
hostname login
ip link set lo up
ip address add 192.0.2.10/32 dev lo
ip address add 192.0.2.20/32 dev lo
printf '%s\\n' '127.0.0.1 localhost' '192.0.2.10 hub.example.org' '192.0.2.20 login.example.org login' >"$1"
mount --bind "$1" /etc/hosts
"${@:2}" &
wait $!
"""


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    return install(tmp_path_factory.mktemp("package"))


def test_the_local_steps(package, tmp_path):
    shell = Shell(tmp_path, package, offline())
    (train, export), (streaming,) = blocks(1), blocks(2)
    for block in (train, streaming):
        shell(f"{block.rstrip()} --training.steps 20")
    shell(export)
    assert list((tmp_path / "my-model").glob("*.safetensors"))
    for name in ("quickstart", "streaming"):
        run = RunFolder(tmp_path / "outputs" / name)
        assert [run.state(island)["state"] for island in (0, 1)] == ["done"] * 2


def test_three_sites_through_a_killed_hub_and_an_amendment(package, tmp_path):
    if not shutil.which("rclone"):
        pytest.skip("rclone is not installed; the test needs 1.65 or newer, as on conda-forge")
    if not shutil.which("ip") or subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("namespaces need root, unshare and ip: apt-get install iproute2")
    campaign = [sys.executable, "-m", "tests.slurm.tutorial", package, tmp_path]
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    subprocess.run(
        [*UNSHARE, "bash", "-ec", ENTER, "bash", tmp_path / "hosts", *campaign],
        cwd=REPO,
        env=environment,
        timeout=1400,
        check=True,
    )
