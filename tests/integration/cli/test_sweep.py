"""`sweep` with the real trainer: a kill, the resumed sweep, divergence and the effect of seeds."""

import csv
import subprocess
import sys
from pathlib import Path

from tests.helpers.timeouts import until
from torchtitan_diloco.observe.reading import EventTail

QUICKSTART = Path(__file__).parents[3] / "train_configs/quickstart.toml"
COMMAND = [
    *(
        sys.executable,
        "-m",
        "torchtitan_diloco",
        "sweep",
        str(QUICKSTART),
        "--arms",
        "arms.toml",
        "--seeds",
        "2",
    ),
    *("--training.steps", "20", "--validation.sequences", "8", "--checkpoint.interval", "5"),
    *("--semi_sync.num_islands", "1", "--semi_sync.method", "none", "--metrics.log_freq", "1"),
]
LIMIT_S = 900


def events(folder, kind):
    return [
        event for event in EventTail(Path(folder, "island-0/events.jsonl")).read() if event["event"] == kind
    ]


def test_a_killed_sweep_resumes_and_keeps_diverged_points(tmp_path):
    (tmp_path / "arms.toml").write_text(
        "[wild]\noptimizer.lr = 1e12\n[tame]\ndebug.pace_step_seconds = 0.2\n"
    )
    sweep = tmp_path / "outputs/quickstart.sweep"
    with subprocess.Popen(COMMAND, cwd=tmp_path) as first:
        try:
            until(
                lambda: any(sweep.glob("runs/tame-seed1-*/island-0/checkpoint/step-10")),
                "a checkpoint",
                LIMIT_S,
            )
        finally:
            first.kill()
    assert subprocess.run(COMMAND, cwd=tmp_path, timeout=LIMIT_S, check=False).returncode == 0

    rows = list(csv.DictReader((sweep / "runs.csv").read_text().splitlines()))
    assert [row["state"] for row in rows] == ["diverged", "done"] * 2
    wild, resumed, _, other = (tmp_path / row["folder"] for row in rows)
    assert len(events(wild, "start")) == 1
    assert len(events(resumed, "start")) == 2
    assert [event["step"] for event in events(resumed, "inner")].count(1) == 1
    assert {float(row["tokens_merged"]) for row in rows[1::2]} == {20 * 128}
    first_seed, second_seed = (events(folder, "validation")[-1] for folder in (resumed, other))
    assert first_seed["checksum"] == second_seed["checksum"]
    assert float(rows[1]["held_out_loss"]) == first_seed["loss"] != second_seed["loss"]
    assert not list(sweep.glob("runs/*/island-0/checkpoint"))
