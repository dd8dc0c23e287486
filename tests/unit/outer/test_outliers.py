"""The guard's verdicts as a function of the headers."""

import json
import math
from dataclasses import replace
from itertools import permutations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from torchtitan_diloco.outer.delta import square_norm
from torchtitan_diloco.outer.outcome import SlotResult
from torchtitan_diloco.outer.outliers import DeltaReport, find_outliers
from torchtitan_diloco.outer.quorum import Header, select_participants, settled

USUAL = ((1.0, 10),) * 8


def delta(norm, history=USUAL, steps=10, weights=20.0, mode="reject"):
    return DeltaReport(mode, 5.0, norm, steps, weights, history)


def new(norm, **more):
    return delta(norm, (), **more)


def header(island, guard):
    return Header(island, 0, 0, 0, "", "", 0, 10, 100, True, {f"a/{island}": 5}, {}, {}, False, guard=guard)


CASES = {
    "one of three": ([delta(1), delta(1), delta(6)], [2]),
    "below the threshold": ([delta(1), delta(1), delta(4.9)], []),
    "one of two, by the history": ([delta(1), delta(6)], [1]),
    "a joiner, by its peer's history": ([delta(1), new(6)], [1]),
    "a joiner whose first small delta was merged": ([delta(1), delta(20, ((4.0, 1),))], [1]),
    "one of three at the first slot": ([new(1), new(1), new(6)], [2]),
    "one of two at the first slot": ([new(1), new(90)], []),
    "one of two at the first slot, beside one that barely moves": ([new(0.1), new(59)], []),
    "one of two at the first slot, above the weights and far above its peer": ([new(0.1), new(61)], [1]),
    "one of two at the first slot, far above the weights": ([new(1), new(101)], [1]),
    "two founders, of which the slower has less history": (
        [delta(1, USUAL[:3]), delta(50, ((30.0, 10),) * 2)],
        [],
    ),
    "a founder that is merged half as often": ([delta(1), delta(50, ((30.0, 10),) * 2)], []),
    "two peers in a fragment with large embeddings": ([new(n, weights=360) for n in (0.14, 0.14, 9)], [2]),
    "weights that start at zero": ([new(1, weights=0), new(1e6, weights=0)], []),
    "a lone island changes its scale": ([delta(1000)], []),
    "a lone island with a flipped bit": ([delta(1e37)], [0]),
    "a flipped bit at the first slot": ([new(1e37)], [0]),
    "all islands together": ([delta(80), delta(100), delta(120)], []),
    "all islands together, far above the weights": ([delta(1e5), delta(1e5)], []),
    "more steps": ([delta(1), delta(1), delta(40, steps=100)], []),
    "a fault with more steps": ([delta(1), delta(1), delta(60, steps=100)], [2]),
    "a joiner after a peer's outage": ([delta(1, (*USUAL[1:], (8.0, 150))), new(25)], [1]),
    "a fault after the island's own outage": ([delta(1), delta(25, (*USUAL[1:], (8.0, 150)))], [1]),
    "a fault beside a delta from an outage": ([delta(8, steps=150), delta(25)], [1]),
    "a short delta beside peers that always take more steps": ([delta(1), delta(1), new(4, steps=1)], []),
    "peers with fewer steps": ([new(0.1, steps=1), new(0.1, steps=1), new(1)], []),
    "peers that barely move": ([delta(0.05, ((0.05, 10),) * 8)] * 2 + [delta(1)], []),
    "a joiner of a run that barely moves": ([delta(0.01, ((0.01, 10),) * 8), new(1)], []),
    "a second fault behind a larger one": ([delta(1), delta(30), delta(1e37)], [1, 2]),
    "two of five": ([delta(1)] * 3 + [delta(50)] * 2, [3, 4]),
    "two of four are no minority": ([delta(1)] * 2 + [delta(50)] * 2, []),
    "the guard is off": ([delta(1), delta(1), delta(50, mode="off")], []),
}


@pytest.mark.parametrize("name", CASES)
def test_outliers(name):
    deltas, expected = CASES[name]
    assert sorted(find_outliers(dict(enumerate(deltas)))) == expected


norms = st.floats(1e-3, 1e30)
reports = st.builds(
    delta, norms, st.lists(st.tuples(norms, st.integers(1, 99)), max_size=8).map(tuple), st.integers(1, 99)
)


@settings(max_examples=30)
@given(st.lists(reports, min_size=1, max_size=4))
def test_the_verdict_does_not_depend_on_the_order_of_arrival(deltas):
    found = [find_outliers(dict(order)) for order in permutations(enumerate(deltas))]
    assert all(each == found[0] for each in found)


@settings(max_examples=30)
@given(st.lists(reports, min_size=1, max_size=7))
def test_some_delta_is_merged_unless_all_dwarf_the_weights(deltas):
    if len(find_outliers(dict(enumerate(deltas)))) == len(deltas):
        assert all(each.norm > 100 * each.weights_norm for each in deltas)


def test_a_rejected_island_receives_the_result_and_skips_its_samples():
    headers = {i: header(i, each) for i, each in enumerate([delta(1), delta(1), delta(50)])}
    participants = select_participants(headers)
    result = SlotResult(0, "committed", **settled(participants, headers))
    assert (participants.members, result.participants, result.rejected) == ((0, 1, 2), (0, 1), [2])
    assert result.skipped[2] == {"a/2": 5} and result.tokens == 200
    assert result.outliers == {
        2: "its norm of 50 is at least 50 times that of the other islands' and recent deltas"
    }


def test_warn_mode_reports_an_outlier_and_merges_it():
    headers = {i: header(i, each) for i, each in enumerate([delta(1), delta(1), delta(50, mode="warn")])}
    result = SlotResult(0, "committed", **settled(select_participants(headers), headers))
    assert (result.participants, [*result.outliers], result.rejected) == ((0, 1, 2), [2], [])


def test_a_report_survives_json():
    sent = header(0, delta(3e38))
    assert Header.from_json(json.loads(json.dumps(sent.to_json()))) == sent


@pytest.mark.parametrize(
    "wrong", [{"norm": -1.0}, {"norm": math.inf}, {"threshold": 1.0}, {"mode": "no"}], ids=str
)
def test_a_malformed_report_is_refused(wrong):
    with pytest.raises(ValueError, match="header field"):
        Header.from_json(header(0, replace(delta(1), **wrong)).to_json())


@pytest.mark.parametrize("value", [2.0, 3e38, math.inf, math.nan])
def test_the_norm_is_finite_exactly_if_the_values_are(value):
    flat = torch.zeros(300_000)
    flat[0] = flat[-1] = value
    assert square_norm(flat) == pytest.approx(2 * value**2, nan_ok=True)
