"""Signal real islands in different phases. All cases fork from one process; see ``tests.helpers.forked_ranks``."""

from pathlib import Path
from typing import Any, get_args

import pytest

from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.lighthouse_process import LighthouseProcess
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.observe.reading import EventTail, read_state

pytestmark = pytest.mark.real_processes

OURS = "tests.helpers.signal_cases"
PHASES = get_args(Phase)
TORCHRUN_S = 30.0
"""torchrun's grace period between SIGTERM and SIGKILL."""
INTERVAL, SLOW_STEP = 3, 40
"""The checkpoint interval, and the step whose save is slow."""
ONE_RANK: tuple[Phase, ...] = ("validation", "offer", "membership wait")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("stopping")
    cases: dict[str, dict[str, Any]] = {
        f"{workers} workers": {
            "call": f"{OURS}:group_signalled",
            "size": 1,
            "folder": str(folder / f"workers-{workers}"),
            "workers": workers,
        }
        for workers in (0, 1)
    }
    cases["warned"] = {"call": f"{OURS}:warned", "size": 1, "folder": str(folder / "warned")}
    for name, kills in (("waited for", False), ("killed", True)):
        about = {"call": f"{OURS}:slow_writer", "size": 1, "folder": str(folder / name)}
        cases[name] = {**about, "step": SLOW_STEP, "kills": kills}
    for phase in ONE_RANK:
        own = str(folder / phase)
        cases[phase] = {"call": f"{OURS}:one_rank_signalled", "size": 2, "folder": own, "phase": phase}
    run_cases(folder, cases)
    return folder


@pytest.fixture(scope="module")
def everything(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("every-phase")
    case: dict[str, Any] = {"call": f"{OURS}:in_every_phase", "size": 1, "folder": str(folder / "run")}
    with LighthouseProcess(folder) as lighthouse:
        run_cases(folder, {"every phase": {**case, "lighthouse": lighthouse.settings()}})
    return folder


@pytest.mark.timed
@pytest.mark.slow
@pytest.mark.parametrize("phase", PHASES)
def test_a_signal_in_any_phase_leaves_a_checkpoint_and_nothing_else(phase: Phase, everything: Path) -> None:
    """The next incarnation resumes from it on the same port."""
    (found,) = facts(everything, "every phase")
    stops = {stop["phase"]: stop for stop in found["stops"]}
    stop, before = stops[phase], [s["step"] for s in found["stops"][: PHASES.index(phase)]]
    assert stop["code"] == 0 and (stop["state"], stop["reason"]) == ("resume", "SIGTERM")
    assert stop["drain"]["phase"] == phase
    assert stop["step"] == stop["saved"] >= max(before, default=0)
    assert stop["alive"] == [] and stop["seconds"] < TORCHRUN_S


@pytest.mark.timed  # shares its run with the test above
@pytest.mark.slow
def test_the_other_island_keeps_training(everything: Path) -> None:
    (found,) = facts(everything, "every phase")
    other = found["other"]
    assert other["code"] == 0 and other["saved"] == other["step"]
    events = list(EventTail(everything / "run" / "island-1" / "events.jsonl").read())
    assert len([event for event in events if event["event"] == "start"]) == 1
    alone = [e for e in events if e["event"] == "round" and e["committed"] and e["participants"] == [1]]
    both = [e for e in events if e["event"] == "round" and e["committed"] and e["participants"] == [0, 1]]
    assert alone and both


@pytest.mark.parametrize("workers", [0, 1])
def test_a_signal_to_the_loader_s_processes_costs_no_checkpoint(workers: int, folder: Path) -> None:
    (jobs,) = facts(folder, f"{workers} workers")
    for job in jobs:
        assert job["code"] == 0 and (job["state"], job["reason"]) == ("resume", "SIGTERM"), job
        assert job["saved"] == job["step"] == job["drain"]["step"] > 0
        assert job["alive"] == []
    assert [s for job in jobs for s in job["steps"]] == list(range(1, jobs[-1]["saved"] + 1))


def test_the_next_job_resumes_from_the_last_durable_step_with_or_without_a_warning(
    folder: Path,
) -> None:
    """Three consecutive jobs are killed."""
    (jobs,) = facts(folder, "warned")
    saved = 0
    for job in jobs:
        assert job["steps"] == list(range(saved + 1, saved + 1 + len(job["steps"]))), job
        assert (job["code"], job["state"]) == ((-9, "running") if job["killed"] else (0, "resume")), job
        assert 0 <= job["steps"][-1] - job["saved"] <= (INTERVAL if job["killed"] else 0), job
        assert job["saved"] > saved and job["alive"] == []
        saved = job["saved"]


def test_a_save_of_45_s_is_waited_for_when_sigterm_comes(folder: Path) -> None:
    """The step that the island has reached by then is saved afterwards."""
    (jobs,) = facts(folder, "waited for")
    first, second = jobs
    assert first["code"] == 0 and (first["state"], first["reason"]) == ("resume", "SIGTERM"), first
    assert first["saved"] == first["step"] == first["steps"][-1] >= SLOW_STEP
    assert second["code"] == 0 and second["steps"][0] == first["saved"] + 1
    saved = [
        e["step"]
        for e in EventTail(folder / "waited for" / "events.jsonl").read()
        if e["event"] == "checkpoint"
    ]
    assert sorted({1, SLOW_STEP, first["saved"], second["saved"]}) == saved


def test_the_last_complete_checkpoint_is_used_if_torchrun_kills_a_slow_save(folder: Path) -> None:
    (jobs,) = facts(folder, "killed")
    first, second = jobs
    assert first["code"] == -9 and first["state"] == "resume" and first["alive"] == [], first
    assert first["reason"] == f"SIGTERM; step {first['drain']['step']} has yet to be saved"
    assert first["saved"] == 1 and first["steps"][-1] >= SLOW_STEP
    assert second["code"] == 0 and second["steps"][0] == 2 and second["saved"] == second["step"] > 1


@pytest.mark.parametrize("phase", ONE_RANK)
def test_a_signal_to_one_rank_stops_all_at_the_same_step(phase: Phase, folder: Path) -> None:
    ranks = facts(folder, phase)
    assert ranks[0] == ranks[1] and ranks[0]["drained"]
    state = read_state(folder / phase)
    assert state is not None and (state.state, state.reason) == ("resume", "SIGTERM")
    (drain,) = [e for e in EventTail(folder / phase / "events.jsonl").read() if e["event"] == "drain"]
    assert drain["phase"] == phase and drain["step"] == ranks[0]["step"]
