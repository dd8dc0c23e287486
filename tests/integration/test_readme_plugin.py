"""The README's first example, as printed: a config function, three more lines, a Lighthouse and two `torchrun` commands."""

import signal
from contextlib import ExitStack

import pytest

from harness.ports import free_port
from harness.real_run import RunFolder
from tests.helpers.doc_pages import follow, running
from tests.helpers.readme_run import LAPTOP_COMMANDS, write_example
from tests.helpers.timeouts import HANG_S, until

pytestmark = [pytest.mark.ci, pytest.mark.torchft, pytest.mark.real_processes, pytest.mark.timeout(900)]


def test_an_island_of_the_first_example_stops_and_rejoins(tmp_path):
    write_example(tmp_path, free_port())
    run = RunFolder(tmp_path / "outputs/run")

    def merges(participants):
        return [e for e in run.events(0, "round") if e["committed"] and e["participants"] == participants]

    def alone_since(step):
        return [event["round"] for event in merges([0]) if event["step"] > step]

    with ExitStack() as stack:
        _, first, second = (stack.enter_context(running(command, tmp_path)) for command in LAPTOP_COMMANDS)
        until(lambda: merges([0, 1]) or first.poll() or second.poll(), "a merge of both islands")
        second.send_signal(signal.SIGINT)
        second.wait(HANG_S)
        stopped = run.state(1)
        assert stopped["state"] == "resume"
        assert run.events(1, "checkpoint")[-1]["step"] == stopped["step"]

        # A fast machine could finish the run while island 1 imports TorchTitan, so island 0 is held for that time.
        until(lambda: alone_since(stopped["step"]), "a merge of island 0 alone")
        (rank,) = first.children()
        rank.suspend()
        second = stack.enter_context(running(LAPTOP_COMMANDS[2], tmp_path))
        until(lambda: len(run.incarnations(1)) == 2 or second.poll(), "the second start of island 1")
        rank.resume()
        assert [island.wait(HANG_S) for island in (first, second)] == [0, 0]

    assert merges([0, 1])[-1]["round"] > alone_since(stopped["step"])[0]
    assert max(run.digests(0).items()) == max(run.digests(1).items())
    first, *_, last = (event["loss"] for event in run.events(0, "inner"))
    assert last < first - 1
    assert "finished" in follow([("bash", "torchtitan-diloco status outputs/run")], tmp_path).of("status")
