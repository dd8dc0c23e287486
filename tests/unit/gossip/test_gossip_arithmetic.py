"""The mixes against a NumPy reference and the paper's consensus error."""

import itertools
from collections import Counter

import numpy as np
import pytest

from tests.helpers.gossip import H, config_of, inner_step, islands_of, run_all
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, OuterConfig
from torchtitan_diloco.exchange.gossip import session
from torchtitan_diloco.outer.gossip import pair_of

KINDS = ("global", "pair", "none")


def mixing_matrix(kind, weights, round_, mix):
    count = len(weights)
    links = np.ones((count, count)) if kind == "global" else np.eye(count)
    for island in range(count) if kind == "pair" else ():
        links[island, pair_of(island, range(count), round_, mix)] = 1
    return links * weights / (links @ weights)[:, None]


def deltas_from(anchors, round_):
    local = anchors
    for step in range(round_ * H + 1, (round_ + 1) * H + 1):
        local = np.stack([inner_step(row, island, step) for island, row in enumerate(local)])
    return anchors - local


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize(
    "mix1, mix2, subset",
    [*itertools.product(KINDS, KINDS, ["all"]), *itertools.product(KINDS, KINDS[:2], [["h*"]])],
)
def test_every_combination_matches_the_reference(mix1, mix2, subset, monkeypatch):
    monkeypatch.setattr(session, "MESSAGE_VALUES", 12)  # several stripes, the last with an empty slice
    islands = islands_of(config_of(5, mix1=mix1, mix2=mix2, mix2_subset=subset), 4 * H)
    for island in islands:
        island.tokens = 1 + island.number
    run_all(islands)
    weights, anchors, momentum = np.arange(1.0, 6) ** 2, np.ones((5, 128)), 0.0
    columns = slice(0 if subset == "all" else 64, None)
    for round_ in range(4):
        deltas = deltas_from(anchors, round_)
        deltas[:, columns] = mixing_matrix(mix2, weights, round_, 2) @ deltas[:, columns]
        momentum = 0.9 * momentum + deltas
        anchors = mixing_matrix(mix1, weights, round_, 1) @ anchors - 0.7 * (deltas + 0.9 * momentum)
        if round_ == 3:
            anchors[:] = np.average(anchors, 0, weights)
        np.testing.assert_allclose([one.after[(round_ + 1) * H] for one in islands], anchors, atol=1e-5)
    assert len({one.events("round")[-1]["digest"] for one in islands}) == 1


@pytest.mark.ci
@pytest.mark.parametrize("mix1", KINDS)
def test_global_mix2_is_diloco(mix1):
    islands = run_all(islands_of(config_of(4, mix1=mix1, mix2="global"), 4 * H))
    anchor, momentum = np.ones(128), 0.0
    for round_ in range(4):
        delta = deltas_from(np.tile(anchor, (4, 1)), round_).mean(0)
        momentum = 0.9 * momentum + delta
        anchor = anchor - 0.7 * (delta + 0.9 * momentum)
        for island in islands:
            np.testing.assert_allclose(island.after[(round_ + 1) * H], anchor, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("count", [4, 8, 16])
@pytest.mark.parametrize("mix1, mix2", [("global", "none"), ("global", "pair"), ("pair", "pair")])
def test_the_consensus_error_follows_the_formula(count, mix1, mix2):
    warmup, rounds = (5, 5 + 1600 // count**2) if mix1 == "pair" else (1, 3)
    config = config_of(count, mix1=mix1, mix2=mix2)
    config.outer = OuterConfig(lr=1.0, momentum=0.0, nesterov=False)
    islands = islands_of(config, rounds * H, size=2048)
    for island in islands:
        island.curvature = 0.0
    run_all(islands)
    ends = np.array([[one.before[(r + 1) * H] for one in islands] for r in range(warmup, rounds)])
    rho = {"global": 0.0, "pair": (count / 2 - 1) / (count - 1), "none": 1.0}
    expected = 2 * 0.1**2 * H * (1 + rho[mix2] / (1 - rho[mix1]))
    assert 2 * ends.var(1, ddof=1).mean() == pytest.approx(expected, rel=0.05)


def test_pairs_are_mutual_and_islands_sit_out_in_turn():
    islands = [0, 2, 3, 7, 9]
    groups = [{i: tuple(pair_of(i, islands, round_, 1)) for i in islands} for round_ in range(50)]
    assert all(group[peer] == pair for group in groups for pair in group.values() for peer in pair)
    counts = Counter(pair for group in groups for pair in set(group.values()))
    assert [counts[i,] for i in islands] == [10] * 5 and len(counts) == 15


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("mix1, share", [("global", 0.3), ("pair", 0.7)])
def test_a_codec_encodes_only_differences(mix1, share):
    def run(codec):
        config = config_of(4, mix1=mix1)
        config.codec = codec
        islands = islands_of(config, 4 * H, size=8192)
        for island in islands:
            island.curvature = 0.0
            island.flat.copy_(100 * island.flat.cumsum(0).sin())  # int8 would round these by up to 0.4
        return run_all(islands)[0]

    exact, encoded = run(CodecConfig()), run(CodecConfig(wire="int8", rounding="stochastic"))
    np.testing.assert_allclose(encoded.flat, exact.flat, atol=0.03)
    assert encoded.events("round")[3]["bytes_sent"] < share * exact.events("round")[3]["bytes_sent"]
