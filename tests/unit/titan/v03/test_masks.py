"""On TorchTitan 0.3, the CPU's attention takes dense masks that are made from TorchTitan's own definitions."""

import pytest
import torch
from hypothesis import given, settings
from torch.nn.attention.flex_attention import and_masks
from torchtitan.models.common.attention import (
    get_causal_mask_mod,
    get_document_mask_mod,
    get_efficient_causal_mask_mod_for_packed_document,
    get_sliding_window_mask_mod,
)

from tests.unit.titan.cpu.test_cpu_attention import mask_by_loops, packings, positions_of
from torchtitan_diloco.titan.v03.kernels import DocSDPA, create_boolean_mask


def torchtitan_mask(positions: torch.Tensor, *more) -> torch.Tensor:
    mods = [get_causal_mask_mod(), get_efficient_causal_mask_mod_for_packed_document(positions), *more]
    B, L = positions.shape
    return create_boolean_mask(and_masks(*mods), B, None, L, L, device="cpu", BLOCK_SIZE=128)


@settings(max_examples=100)
@given(rows=packings())
def test_three_definitions_of_the_document_mask_agree(rows):
    positions = positions_of(rows)
    B, L = positions.shape
    by_id = create_boolean_mask(
        and_masks(get_causal_mask_mod(), get_document_mask_mod(positions)), B, None, L, L
    )
    assert torch.equal(torchtitan_mask(positions), mask_by_loops(positions))
    assert torch.equal(by_id, mask_by_loops(positions))


def test_sliding_window_mask_is_honoured():
    positions = positions_of([[5, 1, 10]])
    mask = torchtitan_mask(positions, get_sliding_window_mask_mod(3))
    assert torch.equal(mask, mask_by_loops(positions, window=3))


@pytest.mark.parametrize("mask", [None, torch.zeros(1, 1, 4, 4)])
def test_missing_or_unfit_mask_is_refused_rather_than_ignored(mask):
    q = torch.zeros(1, 4, 1, 2)
    with pytest.raises(TypeError, match="install"):
        DocSDPA.Config().build()(q, q, q, attention_masks=mask)
