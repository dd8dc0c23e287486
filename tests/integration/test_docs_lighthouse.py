"""The laptop commands of docs/guides/lighthouse.md, a move to a hub and back, and a run that release 0.5.0 has stopped."""

import signal
from contextlib import ExitStack

import pytest

from harness.hub_islands import RUN
from harness.real_run import RunFolder
from tests.helpers.doc_pages import blocks, commands, follow, running
from tests.helpers.hub_process import HubProcess
from tests.helpers.releases import unpack
from tests.helpers.timeouts import HANG_S, until
from tests.slurm.cluster import free_port
from torchtitan_diloco.util.versions import TITAN_03

pytestmark = pytest.mark.timeout(1200)

PAGE = blocks("guides/lighthouse.md")
LIGHTHOUSE, SHARDED, SINGLE, TORCHTITAN = [c for kind, text in PAGE if kind == "sh" for c in commands(text)][
    :4
]


@pytest.fixture
def start(tmp_path):
    """Write the page's files, start its Lighthouse, and return a function that starts further commands."""
    follow(PAGE, tmp_path)
    file = tmp_path / "run.toml"
    # Island 0 could finish the shortened run alone.
    text = file.read_text().replace("[semi_sync]", '[semi_sync]\nfound = "wait_all"')
    # This timeout is short, but outlasts the pauses of a busy machine.
    file.write_text(
        text.replace("256_000", "38_400")
        .replace("steps = 2000", "steps = 300")
        .replace("29510", str(free_port()))
        + "heartbeat_timeout_s = 10\n"
    )

    def start(command, **variables):
        return stack.enter_context(running(command, tmp_path, **variables))

    with ExitStack() as stack:
        start(LIGHTHOUSE)
        yield start


def await_merges(run, participants, *processes):
    def count():
        assert all(process.poll() is None for process in processes)
        return sum(e["participants"] == participants for e in run.events(participants[0], "round"))

    before = count()
    until(lambda: count() >= before + 2, f"two merges of {participants}")


def stop(*processes):
    for process in processes:
        process.children()[0].send_signal(signal.SIGUSR1)
    assert [process.wait(HANG_S) for process in processes] == [0] * len(processes)


def assert_one_history(run):
    """No slot was committed twice, and the islands agree on the slots that both have."""
    commits = {(e["round"], e["digest"]) for i in (0, 1) for e in run.events(i, "round") if e["committed"]}
    assert len(commits) == len(dict(commits)) and not list(run.path.glob("*/forks"))


@pytest.mark.skipif(TITAN_03, reason="the page's function is written for TorchTitan 0.5")
def test_an_island_stops_and_returns_through_torchtitans_entry_point(start, tmp_path):
    run = RunFolder(tmp_path / "outputs/run")
    islands = [start(SHARDED), start(SINGLE)]
    await_merges(run, [0, 1], *islands)
    stop(*islands)
    islands = [start(TORCHTITAN), start(SINGLE)]
    assert [island.wait(HANG_S) for island in islands] == [0, 0]
    assert max(run.digests(0).items()) == max(run.digests(1).items())
    assert [run.state(i)["state"] for i in (0, 1)] == ["done", "done"]
    assert run.events(0, "round")[-1]["total_tokens"] >= 38_400
    assert_one_history(run)


@pytest.mark.titan03  # as that release does
def test_a_run_of_0_5_0_resumes_and_moves_to_a_hub_and_back(start, tmp_path, tmp_path_factory):
    run = RunFolder(tmp_path / "outputs" / RUN)
    released = {"PYTHONPATH": str(unpack("a70d58ec", tmp_path_factory.mktemp("released")))}

    file = tmp_path / "run.toml"
    text = file.read_text().replace("[model]", "[checkpoint]\nenable = true\n\n[model]")
    text = text.replace("tokens = 38_400\n", "").replace("overtake = true\n", "")
    file.write_text(text.replace("[semi_sync]", "[semi_sync]\nouter.adaptive = true"))

    def island(number, flags="", **variables):
        command = SINGLE.replace("--island.id 1", f"--island.id {number}")
        return start(f"{command} --job.name {RUN} --training.steps 100000 {flags}", **variables)

    def train(participants, *processes):
        await_merges(run, participants, *processes)
        stop(*processes)

    train([0, 1], island(0, **released), island(1, **released))
    upgraded = island(0)
    train([0, 1], island(1))
    train([0], upgraded)
    train([0], island(0))

    hub = HubProcess(tmp_path_factory.mktemp("hub"))
    hub.start()
    try:
        flags = f"--transport.kind hub --transport.urls {hub.url} --semi_sync.found any --lighthouse.patience_s 10"
        for number in (0, 1):
            train([number], island(number, flags))
    finally:
        hub.kill()

    # Island 0 was the last to leave the Lighthouse, but island 1 has trained since.
    stale = island(0)
    waits = len(run.events(0, "waiting"))
    until(lambda: len(run.events(0, "waiting")) > waits + 1, "the stale island waits")
    stop(stale)
    (run.island(1) / "resume-alone").touch()
    newest = island(1)
    await_merges(run, [1], newest)
    train([0, 1], island(0), newest)
    assert_one_history(run)
