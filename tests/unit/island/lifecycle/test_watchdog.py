"""Stall detection and the resulting exit."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.island.lifecycle.drain import DrainFlag, Phase
from torchtitan_diloco.island.lifecycle.watchdog import LOOK_S, Watchdog

LIMIT_S = 300.0


class Loop:
    """A training loop, seen every ``LOOK_S`` of its time."""

    def __init__(self) -> None:
        self.flag = DrainFlag()
        self.flag.doing = "inner step"
        self.dog = Watchdog(self.flag, LIMIT_S)

    def works(self, seconds: float, *, every_s: float = 1.0) -> float:
        """It asks every so many seconds. Returns how long it was silent when it counted as stuck, 0 if it did not."""
        return self._go(seconds, every_s)

    def is_silent(self, seconds: float, phase: Phase = "inner step") -> float:
        with self.flag.during(phase):
            return self._go(seconds, float("inf"))

    def _go(self, seconds: float, every_s: float) -> float:
        due, now = every_s, 0.0
        while now < seconds:
            now += LOOK_S
            while due <= now:
                self.flag.is_set()
                due += every_s
            if found := self.dog.look(LOOK_S):
                return found
        return 0.0


@pytest.fixture
def loop() -> Loop:
    return Loop()


def test_a_loop_that_falls_silent_is_stuck_after_the_limit(loop: Loop) -> None:
    assert loop.works(1000) == 0
    assert loop.is_silent(290) == 0
    assert loop.is_silent(1000) == pytest.approx(LIMIT_S + LOOK_S)


@pytest.mark.parametrize("step_s, scale", [(9, 64), (70, 8)])
def test_the_first_step_of_a_larger_batch_is_no_stall(loop: Loop, step_s: float, scale: int) -> None:
    assert loop.works(1000, every_s=step_s) == 0
    loop.flag.batch_scale = scale
    assert loop.works(10_000, every_s=step_s * scale) == 0
    assert 0 < loop.is_silent(10_000) < 6 * step_s * scale


@pytest.mark.parametrize("phase", ["start-up", "validation", "checkpoint write"])
def test_what_may_take_its_time_never_counts(loop: Loop, phase: Phase) -> None:
    loop.works(1000)
    assert loop.is_silent(50_000, phase) == 0
    assert loop.is_silent(LIMIT_S) == 0  # nor do they use up the time of what comes after


@pytest.mark.parametrize("phase", ["membership wait", "offer", "confirm"])
def test_who_waits_for_others_and_asks_is_alive_for_days(loop: Loop, phase: Phase) -> None:
    loop.works(1000)
    with loop.flag.during(phase):
        assert loop.works(200_000, every_s=0.5) == 0
    with loop.flag.during(phase):
        assert loop.is_silent(1000, phase) > LIMIT_S  # a rank that is lost while the others wait


def test_the_first_steps_may_compile_for_hours(loop: Loop) -> None:
    loop.flag.is_set()
    assert loop.is_silent(7200) == 0
    loop.flag.is_set()
    assert loop.is_silent(3600) == 0


def test_slow_steps_give_more_time(loop: Loop) -> None:
    assert loop.works(4000, every_s=200) == 0
    assert loop.is_silent(900) == 0
    assert loop.is_silent(1000) > 900


def test_a_suspended_process_is_not_stalled_when_it_resumes(loop: Loop) -> None:
    loop.works(1000)
    assert loop.dog.look(86_400.0) == 0


def test_an_island_that_is_leaving_is_left_alone(loop: Loop) -> None:
    loop.works(1000)
    loop.flag.request("SIGUSR1")
    assert loop.is_silent(5000) == 0


STUCK = """
import threading, sys
from pathlib import Path
from torchtitan_diloco.island.lifecycle import watchdog
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.island.lifecycle.watchdog import StackWriter
folder, flag = Path(sys.argv[1]), DrainFlag()
watchdog.LOOK_S, watchdog.STACKS_POLL_S = 0.02, 0.2
StackWriter(folder, 0, 0.05).start()

def waits_for_ever():
    threading.Lock().acquire()
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()

with watchdog.watched(flag, 0.1, folder, Trace(folder, 3, "a")):
    flag.doing = "inner step"
    for _ in range(40):
        flag.is_set()
        threading.Event().wait(0.02)
    waits_for_ever()
"""


def test_a_stalled_process_dumps_its_stacks_and_exits(tmp_path: Path) -> None:
    ended = subprocess.run(
        [sys.executable, "-c", STUCK, str(tmp_path)], capture_output=True, text=True, timeout=HANG_S
    )
    assert ended.returncode == 1
    assert "training has stalled" in ended.stderr and "Traceback" not in ended.stderr
    assert "waits_for_ever" in (tmp_path / "logs" / "stacks-rank-0.txt").read_text()
    event = json.loads((tmp_path / "events.jsonl").read_text().splitlines()[-1])
    assert (event["event"], event["kind"], event["island"]) == ("error", "stuck", 3)
