"""The benchmark of runs under faults: its command line, how upstream's commits are counted, and its verdicts."""

import json
from typing import Any

import pytest

from benchmarks import chaos as benchmark
from torchtitan_diloco.config.load import load_config


def figures(**other: Any) -> dict[str, Any]:
    return {"goodput": 0.9, "expected": 0.94, "gap_s": {"kill": 5.9}, "problems": [], "busy": 0.4} | other


@pytest.mark.parametrize("wrong", [["--arms", "pigeon"], ["--faults", "0"]])
def test_a_wrong_flag_is_refused(wrong, capsys):
    with pytest.raises(SystemExit) as stopped:
        benchmark.main(wrong)
    assert stopped.value.code == 2 and wrong[0] in capsys.readouterr().err


@pytest.mark.parametrize("arm", benchmark.ARMS)
def test_every_arm_is_valid_and_ours_keep_their_overlap(arm):
    config = load_config(benchmark.CONFIG, [*benchmark.SETTINGS, *benchmark.ARMS[arm]]).config
    assert config.semi_sync.keeps_overlap == (arm in benchmark.TARGETED)


def test_an_arm_with_slow_steps_has_the_same_denominator_as_the_others():
    slow = {"wall_s": 100.0, "committed": 19_200, "possible": 19_200, "goodput": 1.0}
    assert benchmark.at_the_pace(slow) == slow | {"possible": 3 * 100 * 128, "goodput": 0.5}


def test_a_rerun_replaces_only_its_own_arm_in_the_results(tmp_path, monkeypatch):
    path = tmp_path / "chaos.json"
    for arms, goodput in ((["diloco", "torchft"], 0.9), (["diloco"], 0.92)):
        measured = figures(goodput=goodput, faults={"kill": 30})
        monkeypatch.setattr(benchmark, "run", lambda *_, measured=measured: measured)
        assert benchmark.main(["--arms", *arms, "--results", str(path)]) == 0
    stored = json.loads(path.read_text())
    assert {arm: row["goodput"] for arm, row in stored.items()} == {"diloco": 0.92, "torchft": 0.9}


@pytest.mark.parametrize(
    "arm, other, verdict",
    [
        ("decoupled", {}, "met"),
        ("decoupled", {"goodput": 0.88}, "MISSED"),
        ("diloco", {"gap_s": {"kill": 1.1, "freeze": 6.1}}, "MISSED"),
        ("diloco", {"goodput": 0.88, "busy": 0.7}, "not resolved: the machine is too busy"),
        ("diloco", {"problems": ["2 digests"], "busy": 0.7}, "MISSED"),
        ("sync", {"goodput": 0.1}, ""),
        ("sync", {"problems": ["2 digests"]}, "MISSED"),
        ("torchft", {"problems": ["2 digests"]}, ""),
    ],
)
def test_a_busy_machine_excuses_what_took_long_but_nothing_that_is_wrong(arm, other, verdict):
    assert benchmark.judge(arm, figures(**other)) == verdict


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
    assert set(stored) == {*benchmark.TARGETED, "torchft"}
    for row in stored.values():
        assert f"| {row['goodput']:.1%} | {max(row['gap_s'].values()):.1f} s |" in page
        assert row["goodput"] == benchmark.at_the_pace(row)["goodput"]
