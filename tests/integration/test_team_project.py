"""The whole package in examples/team_project trains on two real islands, through a Lighthouse and through a hub."""

import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import psutil
import pytest

from harness import real_run
from harness.hub_islands import RUN
from harness.real_run import HandStarted, local_run, offline
from harness.releases import extract
from tests.helpers import team_project
from tests.helpers.doc_pages import blocks, follow
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.util.versions import TITAN_03

pytestmark = [pytest.mark.timeout(900), pytest.mark.real_processes]

RECORDING = """
import os

from sums import config_registry, data

sequence = data.SumLoader.sequence


def recorded(self, number):
    if number < 10**9:  # the others are held out
        with open(f"read-{os.environ.get('SITE')}", "a") as file:
            print(number, file=file)
    return sequence(self, number)


data.SumLoader.sequence = recorded
everything = config_registry.everything
"""
TRAINING = """
import os

from sums import config_registry, data, training

batches = data.SumLoader.__iter__
train_step = training.ClippingTrainer.train_step
NUMBERS = {}


def labels_of(batch):
    return (batch[1] if isinstance(batch, tuple) else batch.labels).flatten().tolist()


def numbered(self):
    for batch in batches(self):
        rows = range(self.read - self.rows, self.read)
        NUMBERS[tuple(labels_of(batch))] = [self.first + row * self.stride for row in rows]
        yield batch


def recorded(drawn):
    for batch in drawn:
        with open(f"trained-{os.environ['TRAINED']}", "a") as file:
            print(*NUMBERS[tuple(labels_of(batch))], file=file)
        yield batch


data.SumLoader.__iter__ = numbered
training.ClippingTrainer.train_step = lambda self, drawn: train_step(self, recorded(drawn))
everything = config_registry.everything
"""
INTERVAL = 10 * 2 * 2
"""The documents that an island of two ranks reads between two syncs."""
ENDING = """
import os
from itertools import islice

from sums import config_registry, data

batches = data.SumLoader.__iter__
data.SumLoader.__iter__ = lambda self: islice(batches(self), 3 + int(os.environ["RANK"]))
small = config_registry.small
"""
EARLIER = """
from sums import config_registry as team


def config():
    config = team.add_override(team.add_running_statistic(team.add_gain(team.small())))
    config.hf_assets_path = "bundled:bpe2048"
    config.model_spec.model.vocab_size = 2048
    config.model_spec.model.tok_embeddings.num_embeddings = 2048
    config.model_spec.model.lm_head.out_features = 2048
    config.lr_scheduler.total_steps = 60
    return config
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    folder = shutil.copytree(team_project.PROJECT, tmp_path / "project")
    (folder / "recording.py").write_text(RECORDING)
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(team_project.PROJECT)
    return folder


@pytest.fixture(params=["lighthouse", "hub"])
def start(request, project, monkeypatch):
    """Start the run's server, and return a function that starts one island."""
    with ExitStack() as stack:
        link = []

        def serve(folder):
            if request.param == "hub":
                hub = HubProcess(folder, heartbeat_timeout_s=60.0)
                stack.callback(hub.kill)
                hub.start()
                link[:] = [
                    "--transport.kind=hub",
                    f"--transport.urls={hub.url}",
                    "--semi_sync.method=decoupled",
                ]
                link.append("--lighthouse.patience_s=20")  # after which island 0 starts alone
            else:
                lighthouse = stack.enter_context(LighthouseProcess(folder, **PATIENT))
                link[:] = [f"--lighthouse.address={lighthouse.address}", "--island.advertise=127.0.0.1"]

        def serve_another_run():
            (project / "again").mkdir()
            serve(project / "again")

        def start(island, *flags, ranks=1):
            monkeypatch.setenv("SITE", str(island))
            flags = ("--island.id", str(island), "--job.base=recording:everything", *link, *flags)
            started = HandStarted(project, project / "sums.toml", *flags, ranks=ranks, name=RUN, path=project)
            stack.callback(started.stop)
            return started

        serve(project)
        start.again = serve_another_run
        yield start


def stop(*islands):
    for island in islands:
        for rank in psutil.Process(island.process.pid).children():
            rank.send_signal(signal.SIGUSR1)
    for island in islands:
        assert island.end(HANG_S) == 0, island.output[-4000:]


def merges(run, island):
    """Return the slots with the island's work, except those that a purged island reads from the hub's log at step 0."""
    return [
        event
        for event in run.events(island, "round")
        if event["committed"] and island in event["participants"] and event["step"]
    ]


def test_two_islands_stop_join_late_and_resume_on_different_data(start, project):
    slow = ("--training.steps=120", "--debug.pace_step_seconds=1.0")
    run = start(0, *slow)
    run.until(lambda: merges(run, 0), HANG_S)
    late = start(1, *slow, ranks=2)
    late.until(lambda: merges(run, 1), HANG_S)
    stop(run, late)
    assert [run.state(island)["state"] for island in (0, 1)] == ["resume", "resume"]
    resumed = [
        start(0, slow[0], "--debug.pace_step_seconds=0.3", ranks=2),
        start(1, slow[0], "--debug.pace_step_seconds=0.3"),
    ]
    for island in resumed:
        assert island.end(400) == 0, island.output[-4000:]
    assert [run.state(island)["state"] for island in (0, 1)] == ["done", "done"]
    assert "adds its behaviour to the trainer (ClippingTrainer)" in resumed[0].output

    first, second = (Path(f"read-{island}").read_text().split() for island in (0, 1))
    assert first and second and len({*first, *second}) == len(first) + len(second)
    export = [
        sys.executable,
        "-m",
        "torchtitan_diloco",
        "export",
        str(run.path),
        "--output=model",
        "--island=0",
    ]
    subprocess.run(export, env=offline(project), check=True, timeout=HANG_S)
    validations = run.events(0, "validation")
    assert validations[-1]["loss"] < validations[0]["loss"] - 0.3
    assert team_project.held_out_loss("model") == pytest.approx(validations[-1]["loss"], abs=1e-5)


def trained(name):
    """Return the documents on which all ranks of the jobs with this value of TRAINED have computed a loss."""
    return [int(number) for number in Path(f"trained-{name}").read_text().split()]


def test_unequal_islands_repeat_no_batch_after_a_purge_or_in_a_branch(start, project, monkeypatch):
    (project / "numbering.py").write_text(TRAINING)
    slow = ("--job.base=numbering:everything", "--training.steps=1000", "--debug.pace_step_seconds=0.4")

    def job(island, name, *flags):
        monkeypatch.setenv("TRAINED", name)
        return start(island, *slow, *flags, ranks=1 + island)

    def merge(run, island, count):
        goal = len(merges(run, island)) + count
        run.until(lambda: len(merges(run, island)) >= goal, HANG_S)

    first = job(0, "0")
    second = job(1, "1")
    merge(second, 1, 4)
    stop(second)
    shutil.rmtree(first.path / "island-1")
    second = job(1, "purged")
    merge(second, 1, 2)
    merge(first, 0, 1)
    stop(second)
    stop(first)
    assert "the loader skips" in second.output
    merged = set(trained("1")[: -2 * INTERVAL])  # the last steps of a job may not have been merged
    assert len(merged) >= INTERVAL // 2 and not merged & set(trained("purged"))
    assert not set(trained("0")) & {*trained("1"), *trained("purged")}

    origin = shutil.move(first.path, project / "origin")
    checkpoint = max(origin.glob("island-0/checkpoint/step-*"), key=lambda path: int(path.name[5:]))
    start.again()
    weights = (f"--checkpoint.initial_load_path={checkpoint}", "--checkpoint.initial_load_model_only=false")
    first = job(0, "branch-0", *weights)
    merge(first, 0, 1)
    second = job(1, "branch-1")
    merge(second, 1, 1)
    stop(first, second)
    assert not set(trained("branch-0")) & set(trained("0"))
    assert min(trained("branch-1")) > max(merged)


def test_the_other_site_finishes_the_run_that_a_site_without_data_has_trained_alone(start, project):
    (project / "ending.py").write_text(ENDING.replace("3 + int", '12 + 999 * int(os.environ["SITE"]) + int'))
    flags = ("--job.base=ending:small", "--training.steps=40")
    first = start(0, *flags)
    first.until(lambda: any(event["kind"] == "no_data" for event in first.events(0, "alert")), HANG_S)
    status = [sys.executable, "-m", "torchtitan_diloco", "status", str(first.path), "--check"]
    checked = subprocess.run(
        status, env=offline(project), capture_output=True, text=True, timeout=HANG_S, check=False
    )
    assert checked.returncode == 1 and "[no_data]" in checked.stdout
    second = start(1, *flags)
    assert first.end(HANG_S) == 0 and second.end(HANG_S) == 0, first.output[-2000:] + second.output[-2000:]
    assert [first.state(island)["state"] for island in (0, 1)] == ["fatal", "done"]
    assert "Training completed" not in first.output
    assert min(event["step"] for event in first.events(1, "inner")) > 20


def test_an_island_that_draws_the_batches_of_a_resumed_one_is_stopped(start):
    flags = ("--data.loader_ranks=0", "--training.steps=1000", "--debug.pace_step_seconds=0.5")
    run = start(0, *flags)
    run.until(lambda: merges(run, 0), HANG_S)
    stop(run)
    run = start(0, *flags)
    merged = len(merges(run, 0))
    run.until(lambda: len(merges(run, 0)) > merged, HANG_S)
    second = start(1, *flags)
    assert second.end(HANG_S) != 0
    assert "draw the same batches from the loader of job.base; set data.loader_ranks" in second.output
    assert not run.events(1, "inner") and run.process.poll() is None


def test_an_island_saves_if_the_loader_of_one_rank_ends(project):
    (project / "ending.py").write_text(ENDING)
    flags = ("--job.base=ending:small", "--semi_sync.num_islands=1", "--transport.kind=memory")
    run = HandStarted(project, project / "sums.toml", *flags, ranks=2, name=RUN, path=project)
    try:
        assert run.end(HANG_S) == 0, run.output[-4000:]
    finally:
        run.stop()
    assert run.state(0)["state"] == "fatal" and "no more data after step 3" in run.state(0)["reason"]
    assert (run.path / "island-0/checkpoint/step-3").is_dir()


def test_run_lets_the_other_island_finish_if_the_data_of_one_ends(project):
    (project / "ending.py").write_text(
        ENDING.replace('3 + int(os.environ["RANK"])', "7 if self.first < 2 else 99")
    )
    flags = ("--job.base=ending:small", "--training.steps=30")
    with local_run(project, project / "sums.toml", *flags, name="sums", path=project) as run:
        assert run.end(400) == 1, run.output + run.errors
    assert [run.state(island)["state"] for island in (0, 1)] == ["fatal", "done"]


def test_torchtitans_entry_point_trains_the_one_added_function(project):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "-m", "torchtitan.train"]
    file = project / "sums.toml"
    alone = file.read_text().replace("num_islands = 2", "num_islands = 1\nkeep_pace = false")
    file.write_text(f'transport.kind = "memory"\ntraining.steps = 10\n{alone}')
    trainer = project / "sums/training.py"
    trainer.write_text(
        trainer.read_text().replace("largest_weight: float = 2.0", "largest_weight: float = 0.25")
    )
    flags = ("--module", "sums.config_registry", "--config", "diloco")
    subprocess.run([*torchrun, *flags], env=offline(project), check=True, timeout=HANG_S)
    export = [sys.executable, "-m", "torchtitan_diloco", "export", "outputs/sums", "--output=model"]
    subprocess.run(export, env=offline(project), check=True, timeout=HANG_S)
    assert team_project.exported("model")["gain"].max() < 0.4  # it began at 0.5


@pytest.mark.titan03  # as that release does
def test_a_run_that_release_0_8_began_with_its_own_base_resumes(project, tmp_path):
    """Its islands draw the same batches, which only a new run is stopped for."""
    try:
        extract("cf978b87", "torchtitan_diloco", tmp_path)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs git and a history that includes release 0.8.0")
    (project / "earlier.py").write_text(EARLIER)
    file = project / "sums.toml"
    file.write_text(
        file.read_text().partition("[data]")[0].replace("sums.config_registry:everything", "earlier:config")
    )
    with (
        mock.patch.object(real_run, "REPO", tmp_path),
        local_run(project, file, "--training.steps=20", name="sums", path=project) as run,
    ):
        assert run.end(400) == 0, run.output + run.errors
    with local_run(project, file, "--training.steps=40", name="sums", path=project) as run:
        assert run.end(400) == 0, run.output + run.errors
    for island in (0, 1):
        assert run.events(island, "start")[0]["package_version"] == "0.8.0"
        assert (
            run.incarnations(island)[1]
            and min(event["step"] for event in run.incarnations(island)[1] if event["event"] == "inner") > 20
        )
    assert max(run.common_digests()) == 3


@pytest.mark.skipif(TITAN_03, reason="the guide shows the notes of TorchTitan 0.5")
def test_the_guide_works_as_written(project):
    assert (project / "sums.toml").read_text().partition("\n\n")[2] in dict(blocks("guides/own-code.md"))[
        "toml"
    ]
    transcript = follow(blocks("guides/own-code.md"), project)
    assert dict(blocks("guides/own-code.md"))["text"] in transcript.of("validate")
    assert "global parameters match" in transcript.of("run")
    assert "12+30=" in transcript.of("generate")
