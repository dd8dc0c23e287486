"""The README's first example on islands of two gateways, through a kill and a rejoin."""

import re
import signal
from contextlib import ExitStack

import pytest

from harness.ports import free_port
from harness.real_run import RunFolder
from tests.helpers import event_schema
from tests.helpers.doc_pages import running
from tests.helpers.readme_run import LAPTOP_COMMANDS, write_example
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.util.phases import PHASES

pytestmark = [pytest.mark.torchft, pytest.mark.real_processes, pytest.mark.timeout(900)]


def test_islands_of_two_gateways_train_through_a_kill_and_a_rejoin(tmp_path):
    write_example(tmp_path, free_port())
    file = tmp_path / "run.toml"
    # With the README's budget, one island could finish alone while the other restarts.
    file.write_text(
        re.sub(r"training.tokens = \S+", "training.tokens = 1_000_000\nisland.gateways = 2", file.read_text())
    )
    lighthouse, *commands = (
        each.replace("--standalone", "--standalone --nproc_per_node 2") for each in LAPTOP_COMMANDS
    )
    run = RunFolder(tmp_path / "outputs/run")

    def joint(island):
        return [event for event in run.events(island, "round") if event["participants"] == [0, 1]]

    def await_joint_merges(count):
        goal = len(joint(1)) + count
        until(lambda: len(joint(1)) >= goal or any(job.poll() is not None for job in jobs), "joint merges")
        assert len(joint(1)) >= goal

    with ExitStack() as stack:
        stack.enter_context(running(lighthouse, tmp_path))
        jobs = [stack.enter_context(running(command, tmp_path)) for command in commands]
        await_joint_merges(2)
        next(rank for rank in jobs[1].children() if rank.environ().get("RANK") == "1").kill()
        assert jobs[1].wait(HANG_S) != 0
        jobs[1] = stack.enter_context(running(commands[1], tmp_path))
        await_joint_merges(2)
        for job in jobs:
            job.send_signal(signal.SIGINT)  # the README's Ctrl-C
        for job in jobs:
            job.wait(HANG_S)

    assert "heal" in [event["event"] for event in run.incarnations(1)[1]]
    assert {event["round"] for event in joint(1)[:-1]} <= run.common_digests().keys()
    for island in (0, 1):
        assert run.state(island)["state"] == "resume"
        assert event_schema.problems(run.events(island)) == []
        phase_s = joint(island)[1]["phase_s"]
        assert tuple(phase_s) == PHASES and all(phase_s["merge"]) and len(phase_s["merge"]) == 2
    first, *_, last = (event["loss"] for event in run.events(0, "inner"))
    assert last < first - 1
