"""The commands of docs/guides/tutorial.md, from a wheel and outside the checkout."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from harness.real_run import REPO, RunFolder, offline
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


def test_three_local_sites_roll_back_and_resume(package, tmp_path):
    shell, run = Shell(tmp_path, package, offline()), RunFolder(tmp_path / "outputs" / "local")
    (tmp_path / "local.toml").write_text(*blocks(1, "toml"))
    assert "global parameters match at slot 5" in shell(*blocks(1))
    before = run.digests(0)

    roll_back, inspect = blocks(2)
    output = shell(roll_back)
    assert re.search(r"^ +40 .* milestone of the hub$", output, flags=re.MULTILINE)
    assert "3,840 lost (rollback 3,840)" in output  # 20 steps of 64 tokens on three islands
    for island in range(3):
        assert (run.state(island)["state"], len(run.incarnations(island))) == ("done", 2)
        assert run.digests(island)[5] == before[5]

    assert "every sample was consumed at most once" in shell(inspect)
    assert list((tmp_path / "my-model").glob("*.safetensors"))


def test_three_sites_through_a_killed_hub_and_an_amendment(package, tmp_path_factory):
    tmp_path = tmp_path_factory.mktemp("t")  # the paths of Slurm's sockets must be short
    if not shutil.which("rclone"):
        pytest.skip("rclone is not installed")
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
