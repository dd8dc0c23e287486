"""Islands of release 1.0.0 and of this checkout meet at a Lighthouse. None trains with the other, or stops it."""

from contextlib import ExitStack
from unittest import mock

import pytest

from harness import real_run
from harness.real_run import REPO, HandStarted, write_config
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.releases import unpack
from torchtitan_diloco import __version__

pytestmark = [pytest.mark.titan03, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpack("fa2fd69c", tmp_path_factory.mktemp("released"))


@pytest.fixture
def start(tmp_path, corpus):
    """Return a function that starts an island with the package in a folder."""
    config = write_config(tmp_path, corpus)
    with LighthouseProcess(tmp_path, heartbeat_s=3.0) as lighthouse, ExitStack() as stack:

        def start(package, island, flags):
            common = f"--model.n_layers=1 --training.steps=100000 --lighthouse.address={lighthouse.address}"
            with mock.patch.object(real_run, "REPO", package):
                started = HandStarted(tmp_path, config, *f"{common} {flags} --island.id {island}".split())
            stack.callback(started.stop)
            return started

        yield start


def visit(start, host_package, visitor_package, method):
    """Let island 1 visit the training island 0, which must go on. Return the visitor, which has not trained."""
    # By this file alone, each island could start the run.
    flags = f"--semi_sync.method={method} --semi_sync.num_islands=1"
    host = start(host_package, 0, flags)
    host.until(lambda: host.step(0) > 10)
    if method == "gossip":  # a lone island does not look for others
        flags += " --semi_sync.num_islands=2"
    visitor = start(visitor_package, 1, f"{flags} --lighthouse.patience_s=12")
    visitor.end(200)
    step = host.step(0)
    host.until(lambda: host.step(0) > step + 10)
    assert len(host.incarnations(0)) == 1 and not host.events(0, "error")
    assert not visitor.events(1, "inner"), visitor.output
    return visitor


def assert_requeued(island, number):
    """``slurm.supervisor`` requeues a job that ends in this state."""
    state = island.state(number)
    assert (state["state"], state["phase"]) == ("resume", "membership wait"), island.output


@pytest.mark.parametrize("method", ["diloco", "sync", "gossip"])
def test_a_new_island_leaves_running_islands_of_1_0_0_alone(method, start, released):
    visitor = visit(start, released, REPO, method)
    assert_requeued(visitor, 1)
    reason = visitor.state(1)["reason"]
    assert f"island 1 runs torchtitan-diloco {__version__} and island 0 runs 1.0.0" in reason
    assert "upgrade island 0" in reason


@pytest.mark.parametrize("method", ["diloco", "sync"])
def test_an_island_of_1_0_0_is_told_to_upgrade_and_waits(method, start, released):
    visitor = visit(start, REPO, released, method)
    assert_requeued(visitor, 1)
    reason = visitor.state(1)["reason"]
    assert f"island 0 runs {__version__}" in reason and "upgrade island 1" in reason


@pytest.mark.parametrize("method", ["diloco", "sync", "gossip"])
def test_two_waiting_islands_keep_their_chains(method, start, released):
    flags = f"--semi_sync.method={method} --semi_sync.found=wait_all --lighthouse.patience_s=20"
    old = start(released, 0, flags)
    old.until(lambda: old.events(0, "start"))
    new = start(REPO, 1, f"{flags} --lighthouse.patience_s=5")
    for number, island in enumerate((old, new)):
        island.end(200)
        assert_requeued(island, number)
        assert not island.events(number, "inner")
        assert "upgrade" in island.output
    assert "upgrade island 0" in new.state(1)["reason"]
