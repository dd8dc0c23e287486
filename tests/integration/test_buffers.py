"""Real trainers average a running variance in a new run, and keep the outer step in a run that 0.8.0 began."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from safetensors.torch import load_file

from harness.hub_islands import RUN
from harness.real_run import HandStarted, local_run
from harness.releases import extract
from tests.golden.compare import last_checkpoint
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from tests.helpers.timeouts import until
from torchtitan_diloco import cli
from torchtitan_diloco.outer.buffers import MARK

pytestmark = pytest.mark.timeout(900)

FILE = """
job = {{base = "tests.helpers.running_variance:config", dump_folder = "outputs"}}
data = {{held_out = 0.0, sources = [{{path = "{corpus}"}}]}}
training = {{local_batch_size = 1, seq_len = 64, steps = 100000, mixed_precision_param = "float32"}}
activation_checkpoint.mode = "none"
checkpoint = {{enable = true, interval = 8}}
debug = {{seed = 42, pace_step_seconds = 0.2}}
semi_sync = {{num_islands = 2, sync_every = 4, fragments = 2, overlap = 1}}
"""
RESTART = "starting again with the defaults that the run began with"
WARNING = "this run applies the outer step to float buffers such as norm.variance"


class Sites:
    """Starts the islands of one run, each in a folder of its own."""

    def __init__(self, folder: Path, corpus: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.stack = stack
        self.file = folder / "trial.toml"
        self.file.write_text(FILE.format(corpus=corpus))

    def serve(self, transport: str, package: Path | None = None, **settings) -> None:
        if transport == "gloo":
            lighthouse = self.stack.enter_context(LighthouseProcess(self.folder, **PATIENT))
            self.network = f"--lighthouse.address {lighthouse.address} --island.advertise 127.0.0.1"
        else:
            prefix = ["env", f"PYTHONPATH={package}"] if package else []
            hub = self.hub = HubProcess(self.folder, prefix=prefix, **settings)
            hub.start()
            self.stack.callback(hub.kill)
            self.network = f"--transport.kind hub --transport.urls {hub.url} --semi_sync.method decoupled"

    def start(self, island: int, flags: str = "", **options) -> HandStarted:
        words = f"{self.network} --island.found_after_s 1 --island.id {island} {flags}".split()
        site = HandStarted(self.folder / str(island), self.file, *words, name=RUN, **options)
        self.stack.callback(site.stop)
        return site

    def train(self, island: int, flags: str = "", **options) -> HandStarted:
        """Start an island, and wait until this job has contributed to six slots."""
        return self.merged(self.start(island, flags, **options), island)

    def merged(self, site: HandStarted, island: int) -> HandStarted:
        earlier = len(site.events(island, "round"))

        def is_merged() -> bool:
            assert site.process.poll() is None, site.output[-3000:]
            return sum(island in e["participants"] for e in site.events(island, "round")[earlier:]) >= 6

        until(is_merged, f"six merges of island {island}")
        return site

    def seen(self, island: int) -> list[float]:
        return [float(line) for line in (self.folder / str(island) / "variances.txt").read_text().split()]


@pytest.fixture
def sites(tmp_path, corpus):
    with ExitStack() as stack:
        yield Sites(tmp_path, corpus, stack)


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    folder = tmp_path_factory.mktemp("released")
    try:
        extract("cf978b87", "torchtitan_diloco", folder)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs git and a history that includes release 0.8.0")
    return folder


def stop(site: HandStarted, island: int) -> None:
    for rank in site.trainers(island):
        os.kill(rank.pid, signal.SIGTERM)
    site.end()
    assert site.state(island)["state"] == "resume", site.output[-3000:]


def is_marked(site: HandStarted, island: int) -> bool:
    return MARK in json.loads((last_checkpoint(site.island(island)) / "outer.json").read_text())["own"]


def exported(source: Path, to: Path) -> list[float]:
    assert cli.dispatch(["export", str(source), "--output", str(to), "--format", "safetensors"]) == 0
    tensors = {name: t for file in to.glob("*.safetensors") for name, t in load_file(file).items()}
    return tensors["norm.variance"].tolist()


@pytest.mark.parametrize("transport", ["gloo", "hub"])
def test_a_new_run_keeps_the_variance_in_range_through_a_late_join_and_a_resume(sites, transport, tmp_path):
    sites.serve(transport, workers=1)
    first = sites.train(0)
    second = sites.train(1, "--island.gateways 2", ranks=2)
    stop(first, 0)
    first = sites.train(0)
    stop(second, 1)
    stop(first, 0)

    assert first.digests(0).items() & second.digests(1).items()
    assert all(first.digests(0).get(slot, digest) == digest for slot, digest in second.digests(1).items())
    assert is_marked(first, 0) and is_marked(second, 1)
    assert WARNING not in first.output + second.output
    seen = sites.seen(0) + sites.seen(1)
    assert min(seen) > 0 and max(seen) == 100
    assert max(sites.seen(1)) < 50, "the late island has not begun at the run's value"
    assert all(0 < value < 50 for value in exported(first.path, tmp_path / "export"))


@pytest.mark.titan03  # that release has no later version
@pytest.mark.real_processes
@pytest.mark.parametrize("transport", ["gloo", "hub"])
def test_a_run_of_0_8_0_keeps_its_rule_after_a_resume_and_at_a_new_site(sites, release, transport):
    sites.file.write_text(sites.file.read_text().replace("job = {", "job = {edition = 2, "))
    sites.serve(transport, release)
    old = sites.train(0, path=release)
    stop(old, 0)
    if transport == "hub":
        sites.hub.kill()
        sites.serve(transport)
    assert min(sites.seen(0)) < 0, "the outer step has not overshot, so the model shows nothing"

    resumed = sites.train(0)
    new = sites.train(1)
    stop(new, 1)
    stop(resumed, 0)
    assert WARNING in resumed.output and RESTART not in resumed.output
    assert WARNING in new.output and RESTART in new.output
    assert not is_marked(resumed, 0) and not is_marked(new, 1)
    assert resumed.digests(0).items() & new.digests(1).items()


@pytest.mark.parametrize("transport", ["gloo", "hub"])
def test_a_new_site_that_arrives_before_a_stopped_run_resumes_takes_its_defaults(sites, transport):
    sites.serve(transport)
    alone = "--semi_sync.found any" if transport == "hub" else ""  # with a Lighthouse, island 0 starts alone
    stop(sites.train(0, f"--job.edition 1 {alone}"), 0)
    new = sites.start(1, f"--island.amend {alone}")
    new.until(lambda: "Training starts" in new.output)
    resumed = sites.train(0, alone)
    sites.merged(new, 1)
    assert RESTART in new.output and RESTART not in resumed.output


def finish(sites: Sites, name: str, flags: str):
    """Train to the end with `run`, through a hub."""
    short = "--semi_sync.found wait_all --training.steps 32 --debug.pace_step_seconds 0"
    words = f"--job.name {name} --transport.kind hub {short} {flags}"
    with local_run(sites.folder, sites.file, *words.split(), name=name) as run:
        assert run.end(400) == 0, run.output + run.errors
    return run


def test_a_milestone_and_a_rollback_have_the_averaged_variance(sites, tmp_path):
    repeatable = "--semi_sync.keep_pace false --data.assignment shards"
    run = finish(sites, "run", repeatable)
    (milestone,) = run.path.glob("*/milestones/step-16")
    assert all(0 < value < 50 for value in exported(milestone, tmp_path / "milestone"))
    assert cli.dispatch(["rollback", str(run.path), "--step", "16"]) == 0
    run = finish(sites, "run", repeatable)
    assert "as a rollback asks" in run.output and len(run.common_digests()) == 17
    assert is_marked(run, 0) and min(map(float, (tmp_path / "variances.txt").read_text().split())) > 0


def test_a_replay_keeps_the_rule_of_its_run_and_a_branch_averages(sites):
    # A second island could miss the first slot of these short runs, and such a run cannot be replayed.
    decoupled = "--semi_sync.method decoupled --semi_sync.num_islands 1"
    stepped = finish(sites, "stepped", f"{decoupled} --island.buffers outer_step")
    origin = stepped.island(0) / "checkpoint/step-32"
    branch = f"{decoupled} --checkpoint.initial_load_path {origin}"
    averaged = finish(sites, "averaged", branch)
    assert is_marked(averaged, 0) and not is_marked(stepped, 0)
    for name, run, flags in (("first", stepped, decoupled), ("second", averaged, branch)):
        assert finish(sites, name, f"{flags} --replay {run.path}").common_digests() == run.common_digests()
