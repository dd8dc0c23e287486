"""The JS distance and the decisions based on it."""

import logging

import numpy as np
import pytest
import torch

from tests.helpers.gossip import H, config_of, islands_of, run_all
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.semi_sync.methods.gossip.guidance import draw_tokens, js_distance


def exact_distance(probs_MTV):
    entropy = lambda probs: torch.special.entr(probs).sum(-1).mean()
    return (entropy(probs_MTV.mean(0)) - entropy(probs_MTV)).sqrt().item()


@pytest.mark.parametrize("models", [2, 8])
@pytest.mark.parametrize("sharpness, noise", [(0.0, 0.1), (3.0, 0.3), (3.0, 3.0)])
def test_the_estimate_is_within_two_percent_of_the_full_distance(models, sharpness, noise):
    random = torch.randn(models + 1, 256, 2048, generator=torch.Generator().manual_seed(0))
    probs = (sharpness * random[0] + noise * random[1:]).softmax(-1)
    tokens = torch.cat([draw_tokens(one, seed) for seed, one in enumerate(probs)], 1).long()
    estimate, error = js_distance(probs.gather(2, tokens.expand(models, -1, -1)))
    assert abs(estimate - exact_distance(probs)) < min(3 * error, 0.02 * estimate)


def test_consensus_events_report_both_distances():
    islands = run_all(islands_of(config_of(3, js_probe_every=2), 3 * H, size=1 << 16))
    first, second = islands[0].events("consensus")
    assert islands[2].events("consensus") == [first, second] and second["round"] == 2
    local = np.stack([one.before[H] for one in islands])
    assert first["l2"] == pytest.approx(np.sqrt(local.var(0).sum()), rel=0.02)
    probs = torch.from_numpy(local[:, 1 << 16 :]).reshape(3, 8, -1).softmax(-1)
    assert first["js"] == pytest.approx(exact_distance(probs), abs=3 * first["js_error"])


def test_auto_selects_the_block_that_affects_the_output(caplog):
    caplog.set_level(logging.INFO)
    config = config_of(4, mix2_subset="auto", mix2_fraction=0.5, js_probe_every=10)
    islands = run_all(islands_of(config, 2 * H))
    assert all(one.method.outer.plan.blocks == ["head"] for one in islands)
    assert "JS gain" in caplog.text


def test_adaptive_mixes_only_while_the_distance_is_above_the_threshold():
    config = config_of(2, mix1="none", mix2="adaptive", js_probe_every=1, js_threshold=0.3)
    config.outer.lr = 0.01
    islands = islands_of(config, 3 * H)
    islands[0].hooks[2 * H] = lambda: islands[0].flat[::8].add_(10)
    run_all(islands)
    assert [event["participants"] for event in islands[1].events("round")[:3]] == [[1], [0, 1], [1]]


def test_a_pattern_without_a_block_is_refused():
    with pytest.raises(UserError, match='mix2_subset: "tail" matches no block; choose from body, head'):
        islands_of(config_of(2, mix2_subset=["tail"]), H)
