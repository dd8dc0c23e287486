"""Outer AdamW matches NumPy and torch, and its state belongs to the outer state."""

import numpy as np
import pytest
import torch

from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.adamw import OuterAdamW
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState

SIZE = 300_001  # more than one tile
ADAMW, SGD = OuterAdamW(0.1, 0.8, beta2=0.95, eps=1e-3, weight_decay=0.2), OuterSGD(0.7, 0.9)


def trained(optimizer, deltas):
    state = OuterState.found(
        whole_model([TensorSpec("w", (SIZE,), torch.float32)]), optimizer, [torch.ones(SIZE)]
    )
    for i, delta in enumerate(deltas):
        slot = 2 * i  # failed slots do not count as steps
        result = state.outer_step(0, slot)(Merged.of(torch.tensor(delta).float()))
        state.commit(slot, 0, result, [0], 1, {}, {})
    return state


def test_adamw_matches_numpy_and_torch():
    deltas, theta, m, v = np.random.default_rng(0).normal(size=(7, SIZE)), 1.0, 0.0, 0.0
    parameter = torch.ones(SIZE, dtype=torch.float64)
    stock = torch.optim.AdamW([parameter], 0.1, (0.8, 0.95), 1e-3, 0.2)
    for t, g in enumerate(deltas, 1):
        m, v = 0.8 * m + 0.2 * g, 0.95 * v + 0.05 * g**2
        theta -= 0.1 * (m / (1 - 0.8**t) / (np.sqrt(v / (1 - 0.95**t)) + 1e-3) + 0.2 * theta)
        parameter.grad = torch.tensor(g)
        stock.step()
    tensors = trained(ADAMW, deltas).tensors()
    for name, wanted in [("anchor", theta), ("anchor", parameter), ("momentum", m), ("variance", v)]:
        np.testing.assert_allclose(tensors[f"{name}.0"], wanted, atol=2e-6)


@pytest.mark.parametrize("saved, loading", [(ADAMW, SGD), (SGD, ADAMW)])
def test_the_state_of_another_optimizer_is_refused(saved, loading):
    state = trained(saved, np.ones((1, SIZE)))
    with pytest.raises(ValueError, match=r"semi_sync\.outer\.name"):
        trained(loading, []).restore(state.describe(), state.tensors())


def test_an_overflowing_variance_fails_the_slot():
    assert not trained(ADAMW, []).outer_step(0, 0)(Merged.of(torch.full((SIZE,), 1e30))).finite
