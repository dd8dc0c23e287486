"""An island knows when its job ends, and leaves early enough to save."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.diloco import WalltimeConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.lifecycle.walltime import Walltime

START = 1_800_000_000.0


class Clock:
    """now: epoch seconds."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> float:
        return self.now


def walltime(
    folder: Path, environment: dict[str, str] | None = None, asked: float | None = None, **settings: Any
) -> tuple[Walltime, Clock]:
    clock = Clock()
    config = WalltimeConfig(**settings)
    return Walltime(config, folder, environment or {}, clock, lambda job: asked), clock


def leaves_at(limit: Walltime, clock: Clock, exchange: bool = False) -> float:
    """Seconds from the start to the moment from which on the island has to leave."""
    low, high = 0.0, 1e6
    while high - low > 0.01:
        clock.now = START + (low + high) / 2
        low, high = (low, clock.now - START) if limit.due(exchange) else (clock.now - START, high)
    return high


@pytest.mark.parametrize(
    "environment, settings",
    [
        ({}, {"end": str(int(START + 3600))}),
        ({"SLURM_JOB_START_TIME": str(int(START))}, {"minutes": 60.0}),
        ({"SLURM_JOB_END_TIME": str(int(START + 3600))}, {}),
    ],
    ids=["end", "minutes", "slurm"],
)
def test_the_island_leaves_the_margin_before_the_end(
    tmp_path: Path, environment: dict[str, str], settings: dict[str, Any]
) -> None:
    limit, clock = walltime(tmp_path, environment, margin_s=100.0, **settings)
    assert leaves_at(limit, clock) == pytest.approx(3500, abs=0.1)


def test_without_a_known_end_only_a_signal_makes_it_leave(tmp_path: Path) -> None:
    limit, clock = walltime(tmp_path)
    clock.now += 1e9
    assert limit.due(True) == ""


def test_slurm_is_queried_if_the_end_time_is_unknown(tmp_path: Path) -> None:
    """Slurm 22.05 sets no SLURM_JOB_END_TIME."""
    limit, _ = walltime(tmp_path, {"SLURM_JOB_ID": "7"}, asked=START + 50, margin_s=100.0)
    deadline = time.monotonic() + HANG_S
    while not (why := limit.due(False)):  # the answer comes in a thread
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert "(Slurm)" in why


def test_the_margin_uses_save_times_of_earlier_incarnations(tmp_path: Path) -> None:
    events = [
        {"event": "checkpoint", "step": 1, "durable": True, "seconds": 40.0},
        {"event": "inner", "t": START, "step": 2, "seconds": 2.0},
        {"event": "round", "round": 1, "exchange_s": 30.0},
    ]
    (tmp_path / "events.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))
    limit, clock = walltime(tmp_path, end=str(int(START + 3600)), slack_s=10.0)
    assert leaves_at(limit, clock) == pytest.approx(3600 - 2 * 40 - 2 - 10, abs=0.1)
    assert leaves_at(limit, clock, exchange=True) == pytest.approx(3600 - 2 * 40 - 2 - 10 - 30, abs=0.1)
    limit.learn({"event": "checkpoint", "durable": True, "seconds": 100.0})
    assert leaves_at(limit, clock) == pytest.approx(3600 - 2 * 100 - 2 - 10, abs=0.1)


@pytest.mark.parametrize(
    "gigabytes, job_s, margin_s, warns",
    [(1, 86400, 300, False), (300, 86400, 1260, False), (300, 1800, 930, False), (300, 600, 330, True)],
)
def test_the_first_save_is_estimated_from_its_size(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, gigabytes: int, job_s: int, margin_s: int, warns: bool
) -> None:
    job = {"SLURM_JOB_START_TIME": str(int(START)), "SLURM_JOB_END_TIME": str(int(START + job_s))}
    clock = Clock()
    limit = Walltime(WalltimeConfig(), tmp_path, job, clock, checkpoint_bytes=gigabytes * 10**9)
    assert leaves_at(limit, clock) == pytest.approx(job_s - margin_s, abs=0.1)
    assert ("may take 600 s to save" in caplog.text) == warns
    limit.learn({"event": "checkpoint", "durable": True, "seconds": 10.0})
    assert leaves_at(limit, clock) == pytest.approx(job_s - 80, abs=0.1)


def test_an_end_that_is_over_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"walltime\.end = .* is in the past; give the end of this job"):
        walltime(tmp_path, end=str(int(START - 1)))


@pytest.mark.parametrize(
    "environment, settings, setting",
    [
        ({}, {"minutes": 0.9}, "slack_s"),
        ({}, {"minutes": 0.9, "margin_s": 60.0}, "margin_s"),
        (
            {"SLURM_JOB_START_TIME": str(int(START - 4)), "SLURM_JOB_END_TIME": str(int(START + 50))},
            {},
            "slack_s",
        ),
    ],
)
def test_a_job_that_could_only_save_and_leave_is_refused(
    tmp_path: Path, environment: dict[str, str], settings: dict[str, Any], setting: str
) -> None:
    words = rf"^walltime\.{setting}: the whole job lasts 54 s .*; give it more time, or lower walltime\.{setting}$"
    with pytest.raises(UserError, match=words):
        walltime(tmp_path, environment, **settings)


def test_one_that_starts_late_in_its_job_leaves_and_is_not_refused(tmp_path: Path) -> None:
    environment = {
        "SLURM_JOB_START_TIME": str(int(START - 3600)),
        "SLURM_JOB_END_TIME": str(int(START + 30)),
    }
    for settings in ({}, {"minutes": 60.5}, {"end": str(int(START + 30))}):
        limit, _ = walltime(tmp_path, environment, **settings)
        assert "the job ends at" in limit.due(False)


def test_the_deadline_is_a_reason_to_stop_like_a_signal(tmp_path: Path) -> None:
    limit, clock = walltime(tmp_path, end=str(int(START + 3600)), margin_s=100.0)
    flag = DrainFlag()
    flag.due, flag.doing = limit.due, "inner step"
    assert not flag.is_set()
    clock.now += 3550
    assert flag.is_set()
    assert "the job ends at" in flag.reason and flag.phase == "inner step"


@pytest.mark.parametrize("flush_s, reserved_s", [(40, 40), (1000, 180)])
def test_the_last_upload_gets_up_to_a_twentieth_of_the_job(
    tmp_path: Path, flush_s: int, reserved_s: int
) -> None:
    limit, clock = walltime(tmp_path, end=str(int(START + 3600)))
    before = leaves_at(limit, clock)
    limit.learn({"event": "round", "exchange_s": 0.0, "flush_s": flush_s})
    assert leaves_at(limit, clock) == pytest.approx(before - reserved_s, abs=0.1)


@pytest.mark.parametrize("job_s, margin_s", [(3600, 100 + 8 * 20 + 100), (300, 200)])
def test_the_margin_holds_a_comparison_of_the_guard(tmp_path: Path, job_s: int, margin_s: int) -> None:
    job, clock = {"SLURM_JOB_END_TIME": str(int(START + job_s))}, Clock()
    limit = Walltime(WalltimeConfig(), tmp_path, job, clock, compared_steps=8, anchor_bytes=50 * 10**9)
    limit.learn({"event": "checkpoint", "durable": True, "seconds": 10.0})
    limit.learn({"event": "inner", "seconds": 20.0})
    assert leaves_at(limit, clock) == pytest.approx(job_s - margin_s, abs=0.1)


def test_neither_a_compilation_nor_one_long_wait_shortens_the_job(tmp_path: Path) -> None:
    limit, clock = walltime(tmp_path, end=str(int(START + 86400)))

    def leaves_after(seconds: float) -> float:
        limit.learn({"event": "inner", "seconds": seconds})
        limit.learn({"event": "round", "exchange_s": seconds})
        return leaves_at(limit, clock, exchange=True)

    before = leaves_at(limit, clock)
    limit.learn({"event": "start"})
    limit.learn({"event": "inner", "seconds": 600.0})
    assert leaves_at(limit, clock) == before
    assert leaves_after(35.0) == leaves_after(3000.0) == pytest.approx(before - 70, abs=0.1)
    assert [leaves_after(100.0) for _ in range(3)][-1] == pytest.approx(before - 200, abs=0.1)


def test_the_steps_left_follow_from_the_last_job_that_has_trained(tmp_path):
    def steps_left(**environment):
        return walltime(tmp_path, environment, margin_s=100.0)[0].steps_left()

    end = {"SLURM_JOB_END_TIME": str(int(START + 1100))}
    assert steps_left(**end) == 0
    events = [{"event": "inner", "seconds": 2.0}] * 3 + [{"event": "waiting", "why": "x" * 1000}] * 600
    lines = (json.dumps({"t": START, "island": 0, "incarnation": "a", "step": 1} | each) for each in events)
    (tmp_path / "events.jsonl").write_text("\n".join(lines) + "\n")
    assert steps_left(**end) == 500
    assert steps_left(SLURM_JOB_ID="7") == 0  # its end is still unknown
    assert steps_left() > 1e6
