"""A real decoupled run survives a frozen island, a killed island, a killed hub, and a stop."""

import signal
from pathlib import Path

import pytest

from harness.real_run import LocalRun, local_run, write_config
from tests.helpers.event_schema import problems
from torchtitan_diloco.data.auditing.audit import audit_run

ARGUMENTS = (
    *("--semi_sync.method", "decoupled", "--transport.kind", "hub", "--ranks", "2,1"),
    *("--semi_sync.fragments", "2", "--semi_sync.codec.wire", "int8"),
    *("--model.n_layers", "1", "--training.steps", "200", "--checkpoint.interval", "100"),
)


def await_merges(run: LocalRun, watcher: int, participants: list[int]) -> None:
    seen = len(run.events(watcher, "round"))
    merges = lambda: [event["participants"] for event in run.events(watcher, "round")[seen:]]
    run.until(lambda: merges().count(participants) >= 3, 300)


@pytest.mark.timeout(900)
def test_one_history_and_a_clean_audit_after_every_kind_of_fault(tmp_path: Path, corpus: Path) -> None:
    config = write_config(tmp_path, corpus)
    with local_run(tmp_path, config, *ARGUMENTS, "--debug.pace_step_seconds", "1") as run:
        await_merges(run, 0, [0, 1])
        frozen = run.trainers(0)
        for rank in frozen:
            rank.suspend()
        await_merges(run, 1, [1])
        run.until(lambda: "island 0 is gone" in run.logs())
        for rank in frozen:
            rank.resume()
        await_merges(run, 1, [0, 1])
        run.trainers(1)[0].kill()
        # It may be back before its peer has merged alone.
        run.until(lambda: len(run.incarnations(1)) == 2)
        (hub,) = (process for process in run.processes() if "serve" in process.cmdline())
        hub.kill()
        await_merges(run, 0, [0, 1])
        run.signal(signal.SIGINT)
        assert run.end() == 75, run.errors
    with local_run(tmp_path, config, *ARGUMENTS) as run:
        assert run.end(400) == 0, run.errors
    assert max(run.common_digests()) == max(run.digests(0)) == max(run.digests(1))
    assert [len(run.incarnations(island)) for island in (0, 1)] == [2, 3]
    for island in (0, 1):
        assert not [event for event in run.events(island, "error") if event["kind"] == "fork"]
        assert problems(run.events(island, "round", "heal", "inner", "join", "waiting")) == []
    assert audit_run([run.path]).problems == []
