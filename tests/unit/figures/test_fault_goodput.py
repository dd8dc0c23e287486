"""The goodput under faults counts every arm's tokens alike, and the docs quote it."""

import json
from typing import Any

import pytest

from benchmarks import fault_goodput as benchmark
from torchtitan_diloco.config.load import load_config


@pytest.mark.parametrize("arm", benchmark.ARMS)
def test_every_arm_is_valid_and_ours_keep_their_overlap(arm):
    config = load_config(benchmark.CONFIG, [*benchmark.SETTINGS, *benchmark.ARMS[arm]]).config
    assert config.semi_sync.keeps_overlap == arm.startswith(("decoupled", "diloco"))


def test_an_arm_with_slow_steps_has_the_same_denominator_as_the_others():
    slow = {"wall_s": 100.0, "committed": 19_200, "possible": 19_200, "goodput": 1.0}
    assert benchmark.at_the_pace(slow) == slow | {"possible": 3 * 100 * 128, "goodput": 0.5}


def test_what_upstream_had_committed_before_all_islands_were_gone_does_not_count():
    def share(island: int, slot: int, t: float) -> dict[str, Any]:
        return {"event": "round", "island": island, "round": slot, "t": t, "committed": True}

    first = [share(i, slot, 10.0 * slot) for slot in (0, 1) for i in (0, 1)]
    then = [share(i, 0, 50.0 + i / 10) for i in (0, 1)]
    rounds = [*first, *then, share(0, 1, 60.0)]
    assert benchmark.count_shares({i: [e for e in rounds if e["island"] == i] for i in (0, 1)}) == 50.1
    assert [e["round"] for e in rounds if e["committed"]] == [0, 1, 2]
    assert not any(e["committed"] for e in first)


def test_the_published_goodput_is_that_of_the_stored_results():
    stored = json.loads((benchmark.REPO / "benchmarks/results/chaos.json").read_text())
    page = (benchmark.REPO / "docs/measurements.md").read_text()
    assert set(stored) == {*benchmark.OURS, "torchft"}
    for row in stored.values():
        assert f"| {row['goodput']:.1%} | {max(row['gap_s'].values()):.1f} s |" in page
        assert row["goodput"] == benchmark.at_the_pace(row)["goodput"]
