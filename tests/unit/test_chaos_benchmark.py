"""The benchmark of runs under faults: its command line, how upstream's commits are counted, and its verdicts."""

from typing import Any

import pytest

from benchmarks import chaos as benchmark


def figures(**other: Any) -> dict[str, Any]:
    return {"goodput": 0.9, "expected": 0.94, "gap_s": {"kill": 5.9}, "problems": [], "busy": 0.4} | other


@pytest.mark.parametrize("wrong", ["pigeon:3", "hub", "hub:0", "hub:many"])
def test_an_arm_is_a_way_to_train_and_a_number_of_faults(wrong, capsys):
    assert benchmark.parse_arm("gloo:30") == ("gloo", 30)
    with pytest.raises(SystemExit) as stopped:
        benchmark.main(["--arms", wrong])
    assert stopped.value.code == 2 and wrong in capsys.readouterr().err


@pytest.mark.parametrize(
    "arm, other, verdict",
    [
        ("hub", {}, "met"),
        ("hub", {"goodput": 0.88}, "MISSED"),
        ("gloo", {"gap_s": {"kill": 1.1, "freeze": 6.1}}, "MISSED"),
        ("gloo", {"goodput": 0.88, "busy": 0.7}, "not resolved: the machine is too busy"),
        ("gloo", {"problems": ["2 digests"], "busy": 0.7}, "MISSED"),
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
