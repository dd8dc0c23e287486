"""Real runs with TorchFT's nightly build, whose process groups have ``reconfigure`` instead of ``configure``."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from harness.real_run import QUICKSTART, HandStarted, local_run, write_config
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess

NIGHTLY = os.environ.get("DILOCO_TEST_TORCHFT", "torchft-nightly==2026.10.26")
SYNC = ("--semi_sync.method", "sync", "--model.n_layers", "1")


@pytest.fixture(scope="module")
def nightly(tmp_path_factory):
    """A folder with the nightly alone. This needs the package index."""
    folder = tmp_path_factory.mktemp("nightly")
    install = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", str(folder), NIGHTLY]
    subprocess.run(install, check=True)
    assert "def configure(" not in (folder / "torchft" / "process_group.py").read_text()
    return folder


def test_the_quickstart_finishes(nightly, tmp_path):
    options = ("--islands", "2", "--ranks", "1")
    with local_run(tmp_path, QUICKSTART, *options, name="quickstart", path=nightly) as run:
        assert run.end(500) == 0, run.output + run.errors
    assert list(run.common_digests()) == list(range(80))
    recorded = json.loads((run.path / "run.json").read_text())["versions"]["torchft"]
    assert (nightly / f"torchft_nightly-{recorded}.dist-info").is_dir()


def test_method_sync_trains_on_two_ranks_and_takes_back_a_killed_island(nightly, tmp_path, corpus):
    options = ("--ranks", "2", "--training.steps", "100000", "--lighthouse.heartbeat_timeout_s", "10")
    with local_run(tmp_path, write_config(tmp_path, corpus), *SYNC, *options, path=nightly) as run:
        run.until(run.common_digests, 250)
        run.trainers(1)[0].kill()
        run.until(lambda: len(run.incarnations(1)) == 2, 250)
        restarted = run.incarnations(1)[1][0]["t"]
        run.until(lambda: len(run.common_digests(since=restarted)) >= 2, 250)


@pytest.mark.parametrize("method", ["diloco", "sync"])
def test_an_island_with_the_nightly_trains_with_a_released_island_and_lighthouse(
    nightly, tmp_path, corpus, method
):
    config = write_config(tmp_path, corpus)
    with LighthouseProcess(tmp_path, **PATIENT) as lighthouse, ExitStack() as stack:
        options = (
            "--semi_sync.method",
            method,
            "--model.n_layers",
            "1",
            "--lighthouse.address",
            lighthouse.address,
        )
        options += ("--lighthouse.heartbeat_timeout_s", "60")
        islands = []
        for island, path in enumerate([nightly, None]):
            islands.append(HandStarted(tmp_path, config, *options, "--island.id", str(island), path=path))
            stack.callback(islands[-1].stop)
        assert [island.end(250) for island in islands] == [0, 0], islands[0].output + islands[1].output
    assert len(islands[0].common_digests()) == 4
    assert all(event["participants"] == [0, 1] for event in islands[0].events(0, "round"))
