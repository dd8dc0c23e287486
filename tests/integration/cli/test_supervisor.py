"""Restart delays and bounds with a scripted clock and scripted children: no process, no sleep."""

import itertools
import json
from pathlib import Path
from typing import Any

import pytest

from torchtitan_diloco.cli.arguments import split_overrides
from torchtitan_diloco.cli.run import parse_ranks
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.reading import NEVER_MERGED, UNMERGED
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.workflows.run.signals import StopRequests
from torchtitan_diloco.workflows.run.supervisor import Island, Phase, Supervisor


class DyingChild:
    """Ends with code 1 as soon as it is looked at."""

    log = Path("island.log")

    def poll(self) -> int:
        return 1

    def kill_tree(self) -> None:
        pass

    def log_tail(self) -> str:
        return "boom"


class Clock:
    """Moves only when somebody sleeps."""

    def __init__(self) -> None:
        self.t = 1000.0

    def now(self) -> float:
        return self.t

    def sleep(self, seconds: float) -> None:
        self.t += seconds


def said_of(island: Island, start: Any, max_restarts: int = 0, clock: Clock | None = None) -> list[str]:
    """All that is said while the supervisor looks after one island, until that is over."""
    said: list[str] = []
    clock = clock or Clock()
    Supervisor(
        [island],
        start=start,
        max_restarts=max_restarts,
        stop=StopRequests(),
        tell=said.append,
        now=clock.now,
        sleep=clock.sleep,
    ).run()
    return said


def supervise(
    folder: Path, max_restarts: int, progress_at_start: set[int] | None = None
) -> tuple[Island, list[float]]:
    """Run one island that always dies; its start times. At the starts of `progress_at_start` it reaches a new step."""
    clock, starts = Clock(), []
    island = Island(0, 1, folder)

    def start(island: Island) -> DyingChild:
        starts.append(clock.t)
        if len(starts) in (progress_at_start or set()):
            event = {"t": clock.t, "event": "inner", "step": len(starts), "incarnation": "i", "loss": 1.0}
            with (folder / "events.jsonl").open("a") as file:
                file.write(json.dumps(event) + "\n")
        return DyingChild()

    said_of(island, start, max_restarts, clock)
    return island, starts


def test_restart_delays_double_from_one_second_to_thirty(tmp_path: Path) -> None:
    island, starts = supervise(tmp_path, max_restarts=7)
    delays = [later - earlier for earlier, later in itertools.pairwise(starts)]
    assert delays == pytest.approx([1, 2, 4, 8, 16, 30, 30], abs=0.4)
    assert island.phase is Phase.FAILED and island.restarts == 7


def test_progress_resets_the_restart_count(tmp_path: Path) -> None:
    island, starts = supervise(tmp_path, max_restarts=2, progress_at_start={2, 4})
    assert len(starts) == 6, "start 2 and start 4 got further, then two restarts in vain"
    assert island.phase is Phase.FAILED


@pytest.mark.parametrize(
    "phases",
    [[NEVER_MERGED] * 3, [NEVER_MERGED, NEVER_MERGED, UNMERGED, UNMERGED, NEVER_MERGED, NEVER_MERGED]],
)
def test_an_unmerged_island_is_restarted_until_the_limit_although_it_trains(tmp_path: Path, phases) -> None:
    island, ahead = Island(0, 1, tmp_path), list(phases)

    def start(island: Island) -> DyingChild:
        trace = Trace(tmp_path, 0, island.incarnation)
        trace.step = island.restarts + 1
        trace.event("inner", loss=1.0)
        trace.state("resume", "no merge for an hour", ahead.pop(0))
        trace.close()
        return DyingChild()

    said = said_of(island, start, max_restarts=2)
    assert ahead == [] and island.phase is Phase.RESUME
    assert said[0] == "island 0 left: no merge for an hour; starting it again in 1 s"
    assert "not restarted after 2 restarts without a merge" in said[-1]


def test_repeating_steps_that_were_reached_before_is_no_progress(tmp_path: Path) -> None:
    (tmp_path / "events.jsonl").write_text(
        json.dumps({"t": 1, "event": "inner", "step": 50, "incarnation": "a"}) + "\n"
    )
    _, starts = supervise(tmp_path, max_restarts=2, progress_at_start={1, 2, 3})
    assert len(starts) == 3


def test_the_end_of_an_earlier_incarnation_does_not_make_this_one_done(tmp_path: Path) -> None:
    (tmp_path / "events.jsonl").write_text(
        json.dumps({"t": 1, "event": "end", "step": 50, "incarnation": "a"}) + "\n"
    )
    island, _ = supervise(tmp_path, max_restarts=0)
    assert island.phase is Phase.FAILED


def test_a_state_of_an_earlier_incarnation_does_not_count(tmp_path: Path) -> None:
    island = Island(0, 1, tmp_path, incarnation="new", launched_at=100.0)
    state = {"state": "fatal", "incarnation": "old", "t": 99.0}
    (tmp_path / "state.json").write_text(json.dumps(state))
    assert island.state() is None
    (tmp_path / "state.json").write_text(json.dumps(state | {"t": 101.0}))
    assert island.state() is not None


def test_an_island_whose_last_word_a_full_disk_has_refused_has_left_all_the_same(tmp_path: Path) -> None:
    class Left(DyingChild):
        def poll(self) -> int:
            return 0

    def start(island: Island) -> Left:
        state = {"state": "running", "incarnation": island.incarnation, "t": 1000.0}
        (tmp_path / "state.json").write_text(json.dumps(state))
        (tmp_path / "checkpoint" / "step-6").mkdir(parents=True)
        write_marker(tmp_path / "checkpoint" / "step-6", CommitMarker(step=6, number=1, files={}, states=()))
        return Left()

    island = Island(0, 1, tmp_path)
    said = said_of(island, start, max_restarts=3)
    assert (island.phase, said) == (Phase.RESUME, ["island 0 saved at step 6 and left"])


def test_a_nonfatal_error_is_reported_once(tmp_path: Path) -> None:
    def refused(step: int) -> str:
        message = f"step {step} is not saved: the disk is full"
        return json.dumps({"t": 1, "event": "error", "kind": "checkpoint", "message": message}) + "\n"

    (tmp_path / "events.jsonl").write_text(refused(10))  # of an earlier run

    def start(island: Island) -> DyingChild:
        with (tmp_path / "events.jsonl").open("a") as file:
            file.write(refused(20))
        return DyingChild()

    island = Island(0, 1, tmp_path)
    said = said_of(island, start)
    assert said[0] == "island 0: step 20 is not saved: the disk is full" and len(said) == 2


@pytest.mark.parametrize(
    ("text", "expected"), [("1", [1, 1, 1]), ("2,1,4", [2, 1, 4]), (" 2 , 1,1", [2, 1, 1])]
)
def test_ranks_are_one_number_or_one_per_island(text: str, expected: list[int]) -> None:
    assert parse_ranks(text, 3) == expected


@pytest.mark.parametrize("text", ["0", "1,2", "a", "", "1,,1", "-1"])
def test_other_ranks_are_refused_naming_the_option(text: str) -> None:
    with pytest.raises(UserError, match=r"^--ranks"):
        parse_ranks(text, 3)


def test_settings_are_split_from_the_commands_own_options() -> None:
    own, overrides = split_overrides(
        [
            "--training.steps",
            "5",
            "--debug.deterministic",
            "f.toml",
            "--ranks",
            "2",
            "--optimizer.lr=1e-3",
            "--fresh",
        ]
    )
    assert own == ["f.toml", "--ranks", "2", "--fresh"]
    assert split_overrides(["--debug.deterministic", "yes", "f.toml"]) == (
        ["f.toml"],
        ["--debug.deterministic", "yes"],
    )
    assert overrides == ["--training.steps", "5", "--debug.deterministic", "--optimizer.lr=1e-3"]
    assert split_overrides(["f.toml", "--debug.deterministic", "perhaps"])[0] == ["f.toml"], (
        "a value, if wrong"
    )


def why(folder: Path, log: str, *events: dict[str, object], max_restarts: int = 0) -> str:
    """What is said of the end of an island, with code 1, after these lines of its log and these events.

    Before it stands only what some of them say themselves.
    """
    folder.mkdir(exist_ok=True)
    island = Island(0, 1, folder)

    class Dead(DyingChild):
        def log_tail(self) -> str:
            return log

    def start(island: Island) -> DyingChild:
        with (folder / "events.jsonl").open("a") as file:
            for event in events:
                file.write(json.dumps({"t": 1000.0, "step": 0, "incarnation": "i", **event}) + "\n")
        return Dead()

    *troubles, words = said_of(island, start, max_restarts)
    assert troubles == [f"island 0: {e['message']}" for e in events if e.get("kind") == "fork"]
    return words


def test_an_island_that_ended_is_reported_with_its_error_the_signal_or_its_log(tmp_path: Path) -> None:
    killed = "  exitcode  : -9 (pid: 71)\n  traceback : Signal 9 (SIGKILL) received by PID 71\n=====\n"
    full = {"event": "error", "kind": "disk", "message": "job.dump_folder: the disk is full"}
    fork = {"event": "error", "kind": "fork", "message": "a history of its own"}
    assert why(tmp_path / "a", killed).endswith(
        "a rank (process 71) was ended by SIGKILL; its log is island.log"
    )
    assert why(tmp_path / "b", killed, full).endswith("not restarted; job.dump_folder: the disk is full")
    assert why(tmp_path / "c", "boom").endswith("last lines of island.log:\nboom")
    assert why(tmp_path / "d", "boom", fork).endswith("last lines of island.log:\nboom")
    # It is not started again, to train the same for the same full disk.
    assert "not restarted; job.dump_folder: the disk is full" in why(
        tmp_path / "f", killed, full, max_restarts=3
    )
    # What an earlier incarnation has said is not this one's.
    assert why(tmp_path / "e", "boom", full, {"event": "start"}).endswith("last lines of island.log:\nboom")
