"""Resume runs with different rank and island counts, on several ranks, or after a kill during a save.

All cases fork from one process; see ``tests.helpers.forked_ranks``.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from harness.events import events
from harness.ports import free_port
from tests.helpers.checkpointed_island import EVERY, SAVE_EVERY, steps_trained
from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.optional_torchft import lighthouse_server
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.store.commit_marker import checkpoints
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.titan.checkpoint.saving import Ranks
from torchtitan_diloco.titan.checkpoint.selection import choose_checkpoint

SAVED_AT, STEPS, BUSY = 8, 16, 60
SAVED = [2, 2]
"""Ranks of each island."""
RESUMED = {"1 of 1": [1], "3 of 1": [1, 1, 1], "2 of 4": [4, 4]}

KILLS = {
    "while its metadata is hashed": ("hashed", 5, 4),
    "before the seal": ("write_marker", 5, 4),
    "before it has its name": ("publish", 5, 5),
    "while an old one goes": ("set_aside", 3, 5),
}
"""The function call at which an island is killed while saving step 5, and the step from which it resumes."""


def cases(folder: Path, corpus: Path, lighthouse: str) -> dict[str, dict[str, Any]]:
    def alone(name: str, steps: int, call: str = "on_ranks", **options: Any) -> dict[str, Any]:
        options |= {"vocab": 61, "parallelism.data_parallel_shard_degree": 2}
        about = {
            "call": f"tests.helpers.checkpointed_island:{call}",
            "size": 2,
            "folder": str(folder / name),
            "steps": steps,
        }
        return {**about, "options": options}

    def run(name: str, ranks: list[int], steps: int) -> dict[str, Any]:
        about = {
            "call": "tests.helpers.checkpointed_island:several",
            "size": sum(ranks),
            "folder": str(folder / name),
        }
        where = {"corpus": str(corpus), "lighthouse": lighthouse, "ports": [free_port() for _ in ranks]}
        return {**about, **where, "ranks": ranks, "steps": steps}

    def copy(source: str, target: str) -> dict[str, Any]:
        return {
            "call": "shutil:copytree",
            "size": 1,
            "src": str(folder / source),
            "dst": str(folder / target),
        }

    found = {
        "straight": alone("straight", 8),
        "lost": copy("straight/checkpoint/step-4", "resumed/checkpoint/step-4"),
        "resumed": alone("resumed", 8),
        "busy": alone(
            "busy", BUSY, "watched", interval=1, keep_latest_k=2, async_mode="async",
            **{"semi_sync.fragments": 2, "semi_sync.overlap": 1},
        ),
    }  # fmt: skip
    for name, (function, number, _) in KILLS.items():
        about = {"call": "tests.helpers.checkpointed_island:killed", "size": 1, "folder": str(folder / name)}
        options = {"interval": 1, "keep_latest_k": 2, "async_mode": "async"}
        found[name] = {**about, "function": function, "number": number, "options": options}
    found["saved"] = run("saved", SAVED, SAVED_AT)
    for name, ranks in RESUMED.items():
        found |= {f"copy for {name}": copy("saved", name), name: run(name, ranks, STEPS)}
    return found


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory, corpus: Path) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("elsewhere")
    server = lighthouse_server(bind="127.0.0.1:0", min_replicas=1, join_timeout_ms=500, quorum_tick_ms=20)
    address = f"http://127.0.0.1:{server.address().rsplit(':', 1)[1]}"
    run_cases(folder, cases(folder, corpus, address))
    yield folder
    server.shutdown()


def test_unevenly_sharded_dimensions_resume_bitwise(folder: Path) -> None:
    for straight, resumed in zip(facts(folder, "straight"), facts(folder, "resumed"), strict=True):
        assert resumed["logged"] == straight["logged"][4:] and resumed["weights"] == straight["weights"]
    ends = [OuterParts().read(folder / name / "checkpoint" / "step-8") for name in ("straight", "resumed")]
    assert ends[0] is not None and ends[1] is not None and ends[0][0] == ends[1][0]
    assert all(torch.equal(tensor, ends[1][1][name]) for name, tensor in ends[0][1].items())


def test_saving_every_step_during_exchanges_leaks_no_memory_or_files(folder: Path) -> None:
    """The limit is the files of two kept checkpoints, one being written and one being deleted, plus four other files."""
    of_one = len(list((folder / "busy" / "checkpoint" / f"step-{BUSY}").iterdir()))
    for rank in facts(folder, "busy"):
        assert rank["steps"] == BUSY
        # Measured after 20 steps. The state is 0.5 MB per rank, so leaking it in 40 saves would add 20 MB.
        assert max(rank["resident"][2:]) - rank["resident"][2] < 15, rank["resident"]
        assert max(rank["files"]) <= 4 * of_one + 4, rank["files"]
    saved = events(folder / "busy", "checkpoint")
    assert [event["step"] for event in saved] == list(range(1, BUSY + 1))
    assert all(event["durable"] for event in saved) and events(folder / "busy", "error") == []


def test_the_commit_marker_lists_the_files_of_both_ranks(folder: Path) -> None:
    (checkpoint,) = (
        one for one in checkpoints(folder / "straight" / "checkpoint") if one.path.name == "step-8"
    )
    assert checkpoint.seal is not None
    there = {path.name for path in checkpoint.path.iterdir()} - {StepPaths.commit_marker}
    assert {"__0_0.distcp", "__1_0.distcp"} <= there == checkpoint.seal.files.keys()


@pytest.mark.parametrize("where", KILLS)
def test_killed_in_an_async_save(where: str, folder: Path) -> None:
    saved, expected = folder / where / "checkpoint", KILLS[where][2]
    choice = choose_checkpoint(
        saved, {"load_step": -1, "exclude_from_loading": []}, True, Ranks(), shutil.rmtree
    )
    assert choice.seal is not None and choice.seal.step == expected
    complete = {f"step-{expected - 1}", f"step-{expected}"}
    assert complete <= {path.name for path in saved.glob("step-*")} <= complete | {"step-3"}


@pytest.mark.parametrize("name", RESUMED)
def test_saved_by_2_islands_of_2_and_resumed_by(name: str, folder: Path) -> None:
    ranks, run = RESUMED[name], folder / name
    facts(folder, "saved")
    assert [fact["steps"] for fact in facts(folder, name)] == [STEPS] * sum(ranks)
    slots = [
        {event["round"]: event for event in events(run / f"island-{i}", "round") if event["committed"]}
        for i in range(len(ranks))
    ]
    for slot in range(SAVED_AT // EVERY, STEPS // EVERY):
        assert len({of_one[slot]["digest"] for of_one in slots}) == 1
        assert slots[0][slot]["participants"] == list(range(len(ranks)))
    for island in range(len(ranks)):
        before = range(1, SAVED_AT + 1) if island < len(SAVED) else ()
        assert steps_trained(run / f"island-{island}") == [*before, *range(SAVED_AT + 1, STEPS + 1)]
    # Saved before the first new slot, so the outer state still equals the original checkpoint's for any rank count.
    before = OuterParts().read(folder / "saved" / "island-0" / "checkpoint" / f"step-{SAVED_AT}")
    assert before is not None and before[1]["momentum.0"].any()
    for island in range(len(ranks)):
        after = OuterParts().read(run / f"island-{island}" / "checkpoint" / f"step-{SAVED_AT + SAVE_EVERY}")
        assert after is not None and after[1].keys() == before[1].keys()
        assert all(torch.equal(tensor, before[1][name]) for name, tensor in after[1].items())
    report = audit_run([run])
    assert report.problems == [] and sum(epoch.repeated for epoch in report.epochs) == 0
