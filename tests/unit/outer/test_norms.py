"""The norms that an outer step records."""

import pytest
import torch

from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.kernels.tiles import PIECE
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState


def test_norms_cover_all_tiles():
    anchor, delta = torch.randn(2, PIECE * 3 // 2)
    norm = float(delta.double().norm())
    fragments = whole_model([TensorSpec("weight", tuple(anchor.shape), anchor.dtype)])
    state = OuterState.found(fragments, OuterSGD(0.5, 0.5, nesterov=True), [anchor])
    norms = state.outer_step(0, 0)(Merged.of(delta)).norms
    assert norms.metrics() == pytest.approx({"delta_norm": norm, "update_norm": 0.75 * norm}, rel=1e-3)
