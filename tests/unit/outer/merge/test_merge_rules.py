"""Merge rules and consensus metrics match float64 NumPy references, as functions and through encoded payloads."""

from itertools import combinations

import numpy as np
import pytest
import torch
from numpy.linalg import norm

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, MergeConfig, MergeGroup
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer import registry as names
from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.kernels.tiles import Flat
from torchtitan_diloco.outer.merge import registry
from torchtitan_diloco.outer.merge.rules import MergeContext
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.partition import partition

RULES = names.SHIPPED[names.MERGE]
DETERMINISTIC = [rule for rule in RULES if rule != "dare"]
SHAPES = {"embed": (67, 5), "experts": (3, 6, 5), "norm": (21,), "scalar": ()}
SPECS = [TensorSpec(name, shape, torch.float32) for name, shape in SHAPES.items()]
(FRAGMENT,) = whole_model(SPECS)


def reference(rule, d, w, f):
    """``d`` and ``f`` stack the islands' deltas and Fisher estimates along axis 0."""
    if d.ndim > 3:
        return np.stack([reference(rule, d[:, e], w, f[:, e]) for e in range(d.shape[1])])
    average = lambda x: np.average(x, axis=0, weights=w)
    if rule == "rda":
        direction = average([x / norm(x) for x in d])
        return average([norm(x) for x in d]) * direction / norm(direction)
    if rule in ("iso_c", "iso_c_fast") and d.ndim == 3:
        u, s, vh = np.linalg.svd(average(d), full_matrices=False)
        return s.mean() * u @ vh
    if rule == "ties":
        top = np.stack([x * (abs(x) >= np.sort(abs(x), None)[-max(1, round(x.size / 10))]) for x in d])
        agree = top * average(top) > 0
        return average(top * agree) / np.maximum(average(agree), 1e-30)
    if rule == "fisher":
        f = f + 1e-6 * average(f).mean()
        return average(f * d) / average(f)
    return average(d)


def normal(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape)


def merge(rule, d, w, f=None, seed=0):
    deltas, fisher = (torch.tensor(np.array(x)).float() for x in (d, np.zeros_like(d) if f is None else f))
    before = torch.stack([deltas, fisher])
    context = MergeContext(seed=seed, fisher=list(fisher))
    merged = registry.merge_tensor(registry.merge_rule(rule), list(deltas), w, context)
    torch.testing.assert_close(torch.stack([deltas, fisher]), before, rtol=0, atol=0, equal_nan=True)
    return merged.numpy()


def exchange(config, deltas, roots, codec=None, slots=1):
    """Merge three islands with 1, 2 and 4 tokens per step, equal weights and factors 1, 1/2 and 1/2."""
    wires = [Compressor(codec or CodecConfig(), config, [FRAGMENT], "run", i, 3) for i in range(3)]
    for slot in range(slots):
        contributions = []
        for i, wire in enumerate(wires):
            delta, root = torch.tensor(deltas[i]).float(), torch.tensor(roots[i]).float()
            payload = wire.encode(0, slot, Flat(delta), exp_avg_sq=root)
            contributions.append(Contribution(i, 1, 2**i, payload, factor=0.5 if i else 1.0))
        merged, weights = wires[0].merge(0, contributions, slot)
        assert weights == [0.5, 0.25, 0.25]
        for wire in wires:
            wire.settle(0, slot, committed=True, counted=True)
        yield merged


DELTAS = normal(3, FRAGMENT.numel)
ROOTS = abs(normal(3, FRAGMENT.numel, seed=1) * 8).round()  # exact in bfloat16


def expected(rule):
    fisher = ROOTS**2 * [[1], [2], [4]]
    views = [[x[:, p.slice].reshape(3, *p.shape) for x in (DELTAS, fisher)] for p in FRAGMENT.pieces]
    return np.concatenate([reference(rule, d, [2, 1, 1], f).ravel() for d, f in views])


@pytest.mark.parametrize("rule", DETERMINISTIC)
@pytest.mark.parametrize("weights", [[1.0], [0.5, 0.3, 0.2], [0.6, 0.0, 0.4]])
def test_rules_match_numpy(rule, weights):
    for shape in SHAPES.values():
        d, f = normal(len(weights), *shape), normal(len(weights), *shape, seed=1) ** 2
        atol = 1e-4 if rule == "iso_c_fast" else 1e-5  # it squares the condition number
        np.testing.assert_allclose(merge(rule, d, weights, f), reference(rule, d, weights, f), atol=atol)


def test_dare_matches_numpy_with_independent_masks():
    bits = merge("dare", np.ones((2, 2, 50, 100)), [1 / 3, 2 / 3]) * 2.7  # island i adds 2^i where it is kept
    masks = np.stack([bits.round() % 2, bits.round() // 2])
    assert masks.mean() == pytest.approx(0.9, abs=0.01)
    for axis in (0, 1):  # islands, experts
        assert masks.prod(axis).mean() == pytest.approx(0.81, abs=0.015)
    d = normal(2, 2, 50, 100)
    np.testing.assert_allclose(
        merge("dare", d, [0.7, 0.3]), np.average(d * masks, 0, [7, 3]) / 0.9, atol=1e-5
    )


@pytest.mark.parametrize("rule", ["dare", "iso_c_fast"])
def test_masks_and_blocks_are_drawn_anew_in_each_slot(rule):
    first, second = exchange(MergeConfig(method=rule, weight="equal", iso_c_block=2), DELTAS, ROOTS, slots=2)
    assert not torch.equal(first.whole(), second.whole())


@pytest.mark.parametrize("rule", RULES)
def test_zero_deltas_give_zero_and_zero_weights_are_ignored(rule):
    assert not merge(rule, [np.zeros((3, 4))] * 2 + [np.full((3, 4), np.nan)], [0.5, 0.5, 0.0]).any()


@pytest.mark.parametrize("rule", RULES)
def test_a_non_finite_delta_gives_a_non_finite_result(rule):
    assert not np.isfinite(merge(rule, np.full((2, 3, 4), np.inf), [0.5, 0.5])).all()


@pytest.mark.parametrize(
    "rule, deltas, fisher, result",
    [
        ("rda", [[3, 4], [0, 0]], None, [1.5, 2]),
        ("rda", [[3, 4], [-9, -12]], None, [-3, -4]),
        ("iso_c", [[[4, 0], [0, 0]]] * 2, None, [[2, 0], [0, 0]]),
        ("ties", [[1], [-1]], None, [0]),
        ("fisher", [[1, 1], [3, 3]], [[1e-30, 0], [0, 0]], [1, 2]),
    ],
)
def test_degenerate_inputs(rule, deltas, fisher, result):
    np.testing.assert_allclose(merge(rule, deltas, [0.5, 0.5], fisher), result, atol=1e-5)


@pytest.mark.parametrize("rule", DETERMINISTIC)
def test_merged_payloads_match_numpy(rule):
    (merged,) = exchange(MergeConfig(method=rule, weight="equal"), DELTAS, ROOTS)
    np.testing.assert_allclose(merged.whole(), expected(rule), atol=1e-5)


@pytest.mark.ci
@pytest.mark.parametrize(
    "wire",
    [pytest.param(w, marks=[pytest.mark.slow] * (w == "topk_2bit")) for w in names.SHIPPED[names.WIRE]],
)
def test_error_feedback_converges_to_the_exact_result(wire):
    codec = CodecConfig(wire=wire, error_feedback=True, density=0.5 if wire == "topk" else None)
    slots = 120 if wire == "topk_2bit" else 30  # two bits leave larger residuals
    results = exchange(MergeConfig(method="fisher", weight="equal"), DELTAS, ROOTS, codec, slots=slots)
    average = np.mean([merged.whole().numpy() for merged in results], axis=0)
    np.testing.assert_allclose(average, expected("fisher"), atol=0.1)  # two residuals, divided by the slots


def test_consensus_matches_numpy_and_leaves_the_mean_unchanged():
    (plain,), (merged,) = (
        exchange(MergeConfig(weight="equal", consensus=on), DELTAS, ROOTS) for on in (False, True)
    )
    assert torch.equal(plain.whole(), merged.whole())
    tensors = [DELTAS[:, piece.slice] for piece in FRAGMENT.pieces]
    cosines = [np.mean([a @ b / norm(a) / norm(b) for a, b in combinations(t, 2)]) for t in tensors]
    metrics = {
        "l2": np.mean([norm(a - b) ** 2 for a, b in combinations(DELTAS, 2)]) ** 0.5,
        "cosine": np.average(cosines, weights=[t.size for t in tensors]),
        "norm_ratio": norm(expected("mean"))
        / norm([np.average(norm(t, axis=1), 0, [2, 1, 1]) for t in tensors]),
    }
    assert merged.consensus.metrics() == pytest.approx(metrics, rel=1e-4)


def test_a_registered_rule_applies_to_its_group(monkeypatch):
    monkeypatch.setattr(registry._RULES, "entries", dict(registry._RULES.entries))
    monkeypatch.setitem(names._added, names.MERGE, set())
    registry.register_merge_rule("last")(lambda deltas, weights, context: deltas[-1])
    assert names.is_known(names.MERGE, "last")
    groups = [MergeGroup(match="emb", method="last"), MergeGroup(match=".", method="rda")]
    (merged,) = exchange(MergeConfig(weight="equal", rules=groups), DELTAS, ROOTS)
    np.testing.assert_allclose(merged.whole(), [*DELTAS[2, :335], *expected("rda")[335:]], atol=1e-5)


@pytest.mark.parametrize("patterns", [["output"], ["e", "embed"]])
def test_a_pattern_that_selects_nothing_is_an_error(patterns):
    config = MergeConfig(rules=[MergeGroup(match=pattern, method="rda") for pattern in patterns])
    with pytest.raises(UserError, match=rf'match: "{patterns[-1]}" matches no parameter.* norm, scalar'):
        partition(SemiSyncConfig(merge=config), SPECS)


@pytest.mark.parametrize("rule", RULES)
def test_fragments_split_a_tensor_only_under_an_elementwise_rule(rule):
    fragments = partition(SemiSyncConfig(fragments=3, merge=MergeConfig(method=rule)), SPECS)
    assert (sum(len(f.pieces) for f in fragments) > len(SPECS)) == (rule in ("mean", "dare"))
