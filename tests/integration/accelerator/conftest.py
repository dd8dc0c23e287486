"""Run each scenario on the simulated accelerator, and on real GPUs if the machine has them."""

import json
import os
from collections.abc import Iterator

import pytest

from tests.helpers import fork_server
from tests.simulator import build
from torchtitan_diloco.island.accelerator import VISIBLE
from torchtitan_diloco.workflows.run.command import visible_gpus
from torchtitan_diloco.workflows.run.selftest.checks import Suite

GPUS = visible_gpus(
    {k: v for k, v in os.environ.items() if k not in VISIBLE} | json.loads(os.environ["DILOCO_TEST_GPUS"])
)


DEVICES = ["simulated", "on-gpu"] if GPUS.names or os.environ.get("DILOCO_TEST_NEEDS_GPU") else ["simulated"]


@pytest.fixture(scope="session")
def simulator() -> dict[str, str]:
    """The environment of a machine with eight simulated devices."""
    if reason := build.missing_tool():
        pytest.skip(reason)
    environment = build.environment()
    fork_server.add_server(environment)
    return environment


@pytest.fixture(scope="session", params=DEVICES)
def shared_suite(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Suite:
    if request.param == "simulated":
        environment = request.getfixturevalue("simulator")
    elif not GPUS.names:
        pytest.skip("needs a GPU")
    else:
        environment = {"CUDA_VISIBLE_DEVICES": ",".join(map(str, range(len(GPUS.names))))} | GPUS.environment
    return Suite(tmp_path_factory.mktemp(request.param), environment, timeout_s=300)


@pytest.fixture
def suite(shared_suite: Suite) -> Iterator[Suite]:
    """Also fails on violations of CUDA's rules whose exceptions the product swallowed."""
    earlier = set(shared_suite.workspace.rglob("*.log"))
    yield shared_suite
    for log in set(shared_suite.workspace.rglob("*.log")) - earlier:
        assert not [
            line for line in log.read_text(errors="replace").splitlines() if "simulator violation" in line
        ], log
