"""Stop a run three times and resume it with the same command. No step is skipped, and only a kill loses work."""

import re
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.real_run import LocalRun, local_run, offline, write_config
from tests.helpers import event_schema
from tests.helpers.timeouts import HANG_S

STEPS, SYNC_EVERY, INTERVAL = 45, 5, 10
KILLED_AFTER = 32
"""Both islands have saved step 30 by then."""


@dataclass(frozen=True)
class Part:
    """One of the invocations that make up the run."""

    code: int
    output: str
    errors: str
    states: list[dict[str, object]]
    saved: list[set[str]]
    """Checkpoints of each island."""


def second_copy(run: LocalRun) -> subprocess.CompletedProcess[str]:
    """Start a duplicate of island 0, as a user might who believes that it has died."""
    rank = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
    words = [
        "-m",
        "torchtitan_diloco.train",
        "--job.config_file",
        str(run.path / "config.toml"),
        "--island.id",
        "0",
    ]
    return subprocess.run(
        [sys.executable, *words], cwd=run.path.parents[1], env=offline() | rank, capture_output=True, text=True,
        timeout=HANG_S, check=False,
    )  # fmt: skip


def until_gone(run: LocalRun) -> None:
    """Wait for all processes to exit. None may outlive the command, even if it was killed."""
    deadline = time.monotonic() + 30
    while alive := run.processes():
        assert time.monotonic() < deadline, alive
        time.sleep(0.05)


@pytest.fixture(scope="module")
def copies() -> list[subprocess.CompletedProcess[str]]:
    """Filled in by ``parts``."""
    return []


@pytest.fixture(scope="module")
def parts(
    tmp_path_factory: pytest.TempPathFactory, corpus: Path, copies: list[subprocess.CompletedProcess[str]]
) -> tuple[LocalRun, list[Part]]:
    """SIGINT after step 8, SIGTERM after step 20, SIGKILL after step 32, then to the end; four times the same command.

    Before each of the first two signals island 0 is started once more, by hand.
    """
    cwd = tmp_path_factory.mktemp("drained")
    config = write_config(cwd, corpus)
    parts = []
    for number, step in (
        (signal.SIGINT, 8),
        (signal.SIGTERM, 20),
        (signal.SIGKILL, KILLED_AFTER),
        (None, None),
    ):
        with local_run(
            cwd, config, "--training.steps", str(STEPS), "--debug.pace_step_seconds", "0.3"
        ) as run:
            if number is not None:
                run.until_step(step)
                if number != signal.SIGKILL:
                    copies.append(second_copy(run))
                run.signal(number)
            code = run.end()
            until_gone(run)
            saved = [{path.name for path in (run.island(i) / "checkpoint").iterdir()} for i in (0, 1)]
            parts.append(Part(code, run.output, run.errors, [run.state(i) for i in (0, 1)], saved))
    return run, parts


def test_sigint_and_sigterm_end_with_75_and_the_last_command_with_0(
    parts: tuple[LocalRun, list[Part]],
) -> None:
    said = [part.output + part.errors for part in parts[1]]
    assert [part.code for part in parts[1]] == [75, 75, -signal.SIGKILL, 0], said
    assert [part.errors for part in parts[1]] == [""] * 4


def test_every_drained_island_reports_resume_and_has_saved_the_reported_step(
    parts: tuple[LocalRun, list[Part]],
) -> None:
    for part in parts[1][:2]:
        for island, state in enumerate(part.states):
            assert state["state"] == "resume" and state["reason"] == "SIGTERM"
            assert f"step-{state['step']}" in part.saved[island]
            assert f"island {island} saved at step {state['step']} and left" in part.output
    assert [state["state"] for state in parts[1][2].states] == ["running", "running"]
    assert [state["state"] for state in parts[1][3].states] == ["done", "done"]


def test_a_duplicate_island_reports_the_lease_holder_and_changes_nothing(
    parts: tuple[LocalRun, list[Part]], copies: list[subprocess.CompletedProcess[str]]
) -> None:
    """The other tests in this file check that the original island is unaffected."""
    run, _ = parts
    assert len(copies) == 2
    for copy in copies:
        assert copy.returncode == 2 and copy.stdout == ""
        assert re.fullmatch(
            r"error: island\.id: island 0 in \S*island-0 is held by process \d+ on \S+, since [^\n]+\n",
            copy.stderr,
        ), copy.stderr
    assert len(run.incarnations(0)) == 4 and run.events(0, "error") == []
    assert not (run.island(0) / "lease.json").exists()


def test_only_a_kill_repeats_inner_steps_and_none_is_skipped(
    parts: tuple[LocalRun, list[Part]],
) -> None:
    run, (_, _, third, _) = parts
    for island in (0, 1):
        starts = [[e["step"] for e in events if e["event"] == "inner"] for events in run.incarnations(island)]
        made, killed = starts[0] + starts[1], starts[2]
        assert made + killed == list(range(1, killed[-1] + 1)) and killed[-1] >= KILLED_AFTER
        saved = max(int(name[5:]) for name in third.saved[island] if name.startswith("step-"))
        assert killed[-1] - saved <= INTERVAL
        assert starts[3:] == [list(range(saved + 1, STEPS + 1))]
        assert [e["tokens"] for e in run.events(island, "end")] == [STEPS * 64]


def test_the_first_slot_after_a_resume_has_both_islands_and_no_slot_is_lost(
    parts: tuple[LocalRun, list[Part]],
) -> None:
    run, _ = parts
    assert list(run.common_digests()) == list(range(STEPS // SYNC_EVERY))
    for island in (0, 1):
        for events in run.incarnations(island):
            rounds = [event for event in events if event["event"] == "round"]
            assert rounds and all(e["committed"] and e["participants"] == [0, 1] for e in rounds)


def test_events_and_logs_of_a_drained_run_are_clean(parts: tuple[LocalRun, list[Part]]) -> None:
    run, _ = parts
    for island in (0, 1):
        assert event_schema.problems(run.events(island)) == []
        for events in run.incarnations(island)[:2]:
            (drain,) = [event for event in events if event["event"] == "drain"]
            saved = [Path(event["path"]).name for event in events if event["event"] == "checkpoint"]
            assert saved[-1] == f"step-{drain['step']}" and drain["reason"] == "SIGTERM"
            # The write of a periodic checkpoint may end at any time.
            periodic = ("checkpoint", "milestone") if drain["step"] % 10 == 0 else ()
            ignored = ("account", "round", *periodic)
            after = [e for e in events[events.index(drain) :] if e["event"] not in ignored]
            # The island leaves first, so that peers do not wait for its save (which is skipped if it has just saved).
            assert [e["event"] for e in after] in (["drain", "leave", "checkpoint"], ["drain", "leave"])
            assert after[1]["reason"] == "drain"
    for words in ("Traceback", "FATAL", "core dumped", "terminate called", "of another run"):
        assert words not in run.logs()
    assert run.processes() == []
