"""Text of the progress and summary tables."""

import io
import json
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from rich.console import Console

from harness.event_logs import EventLog
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.observe.reading import anchor_agreement
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.outer.history.rollback import Rollback, to_json
from torchtitan_diloco.workflows.run.display import View, print_closing
from torchtitan_diloco.workflows.run.launch import _island
from torchtitan_diloco.workflows.run.supervisor import Island, Phase


@pytest.mark.parametrize(
    ("slots", "said"),
    [
        ([range(6), range(6)], "global parameters match at slot 5\n"),
        ([range(6), range(8)], "global parameters match at slot 5, the last slot that all of them hold\n"),
        (
            [range(6), range(6), range(0)],
            "global parameters match at slot 5, the last slot that islands 0, 1 hold\n",
        ),
    ],
)
def test_equal_anchors_are_not_reported_for_islands_that_ended_elsewhere(
    slots: list[range], said: str, tmp_path: Path
) -> None:
    islands = [Island(i, 1, tmp_path / f"island-{i}") for i in range(len(slots))]
    for island, committed in zip(islands, slots, strict=True):
        island.figures.digests = {slot: f"digest of {slot}" for slot in committed}
    agreement = anchor_agreement({island.number: island.figures for island in islands})
    print_closing(Console(file=(out := io.StringIO()), width=110), islands, agreement, tmp_path)
    assert said in out.getvalue()


@pytest.mark.parametrize(
    ("after_s", "more", "said"),
    [
        (15.0, [], "island 0 running: step 2/9, loss 1.0000, 50 tokens/s"),
        (17.0, [], "island 0 silent 17 s: step 2/9, loss 1.0000, - tokens/s"),
        (17.0, [{"event": "waiting", "t": 103.0, "for": [1], "why": "slot 3"}], "island 0 running: step 2/9"),
        (17.0, [{"event": "start", "t": 110.0}], "island 0 running: step 2/9"),
    ],
    ids=["not for long", "frozen", "waits for others", "started again"],
)
def test_an_island_that_makes_no_steps_and_gives_no_reason_is_called_silent(
    after_s: float, more: list[dict[str, object]], said: str, tmp_path: Path
) -> None:
    island = Island(0, 1, tmp_path, phase=Phase.RUNNING)
    steps = [
        {"event": "inner", "t": 100.0 + 2 * i, "step": i + 1, "loss": 1.0, "tokens": 100, "seconds": 2.0}
        for i in range(2)
    ]
    island.figures.add([*steps, *more])
    now = iter([0.0, 0.0, 102.0 + after_s])
    out = io.StringIO()
    clock = lambda: next(now, 102.0 + after_s)
    View(Console(file=out, width=200), [island], header="", steps={0: 9}, now=clock).refresh()
    assert said in out.getvalue()


@pytest.mark.parametrize(
    ("losses", "resumed_at", "lines"),
    [
        ([2.0, 2.0], 8, ["held-out loss at step 8: 2.0000 (perplexity 7.39)"]),
        (
            [0.0, None],
            8,
            [
                "island 0: held-out loss at step 8: 0.0000 (perplexity 1.00)",
                "island 1: held-out loss at step 8: diverged",
            ],
        ),
        ([1000.0], 8, ["held-out loss at step 8: diverged"]),
        ([2.0], 4, []),
    ],
)
def test_the_summary_shows_the_latest_held_out_loss(
    losses: list[float | None], resumed_at: int, lines: list[str], tmp_path: Path
) -> None:
    islands = [Island(i, 1, tmp_path / f"island-{i}") for i in range(len(losses))]
    for island, loss in zip(islands, losses, strict=True):
        island.figures.add(
            [{"event": "validation", "step": 8, "loss": loss}, {"event": "join", "step": resumed_at}]
        )
    print_closing(Console(file=(out := io.StringIO()), width=110), islands, anchor_agreement({}), tmp_path)
    assert [line for line in out.getvalue().splitlines() if "held-out" in line] == lines


def test_run_prints_the_stall_share_and_the_tokens_of_status(tmp_path: Path) -> None:
    log = EventLog(0, 1).start().join(after_s=3).train(25).start(after_s=50).join(20).train(10)
    log.event("end", 30, tokens=2000).write(tmp_path)
    (row,) = run_status(read_folders(tmp_path))["islands"]
    islands, console = [Island(0, 1, tmp_path / "island-0")], Console(file=(out := io.StringIO()), width=200)
    View(console, islands, header="", steps={0: 30}, now=partial(next, count(0, 10))).refresh()
    print_closing(console, islands, anchor_agreement({}), tmp_path)
    assert out.getvalue().count(f" {row['stall_share']:.1%}") == 2 and row["stall_share"] == 6 / 71
    assert f" {row['tokens']:,} " in out.getvalue()


def test_a_rolled_back_run_starts_at_the_step_of_the_rollback(tmp_path: Path) -> None:
    (folder := tmp_path / "island-0").mkdir()
    inner = {"t": 1, "event": "inner", "step": 40, "incarnation": "old", "loss": 9.0}
    (folder / "events.jsonl").write_text(json.dumps(inner) + "\n")

    def shown() -> str:
        island = _island(RunConfig(), 0, 1, folder)
        return View(Console(), [island], header="", steps={0: 50})._line(island)

    assert "step 40/50, loss 9.0000" in shown()
    (request := tmp_path / "rollbacks/1").mkdir(parents=True)
    rollbacks = to_json([Rollback(1, 10, 2, "lineage", (1, 1), {})])
    (request / "outer.json").write_text(json.dumps({"outer": {"rollbacks": rollbacks}}))
    assert "step 10/50, loss -" in shown()
