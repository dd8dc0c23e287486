"""Fast Iso-C matches a float64 SVD of its blocks, also on matrices that a Gram matrix represents badly."""

import numpy as np
import pytest
import torch

from torchtitan_diloco.outer.merge import rules
from torchtitan_diloco.outer.merge.rules import MergeContext, iso_c_fast


def reference(matrix, block):
    if matrix.shape[0] > matrix.shape[1]:
        return reference(matrix.T, block).T
    order = torch.randperm(len(matrix), generator=torch.Generator().manual_seed(0)).numpy()
    parts = np.array_split(matrix[order], -(-len(matrix) // block))
    factors = [np.linalg.svd(part, full_matrices=False) for part in parts]
    floor = 1e-3 * max(s[0] for _, s, _ in factors)
    unit = np.concatenate([u * np.minimum(1, s / floor) @ vh for u, s, vh in factors])[order.argsort()]
    return unit * np.vdot(unit, matrix) / len(matrix)


def fast(matrix, block=1024):
    return iso_c_fast([torch.tensor(matrix).float()], [1.0], MergeContext(iso_c_block=block)).double().numpy()


def with_spectrum(shape, values):
    u, _, vh = np.linalg.svd(np.random.default_rng(0).normal(size=shape), full_matrices=False)
    return u * values @ vh


def error(result, expected):
    return np.linalg.norm(result - expected) / np.linalg.norm(expected)


@pytest.mark.parametrize("shape", [(50, 170), (170, 50), (50, 50), (1, 9), (9, 1)])
@pytest.mark.parametrize("block", [1, 7, 25, 50])
def test_blocks_match_numpy(shape, block, monkeypatch):
    monkeypatch.setattr(rules, "GRAM_ROWS", 16)
    matrix = with_spectrum(shape, 1 / np.arange(1, min(shape) + 1))
    assert error(fast(matrix, block), reference(matrix, block)) < 1e-4


def test_one_block_is_the_exact_rule():
    matrix = with_spectrum((64, 200), 1 / np.arange(1, 65))
    exact = rules.iso_c([torch.tensor(matrix)], [1.0], MergeContext()).numpy()
    assert error(fast(matrix), exact) < 64**2 * 1e-7  # the squared condition number times the precision


@pytest.mark.parametrize("rank", [1, 5])
@pytest.mark.parametrize("block", [16, 64])
def test_a_rank_deficient_matrix_gains_no_directions(rank, block):
    matrix = with_spectrum((64, 200), np.arange(64) < rank)
    matrix[:20] = 0  # such as the embeddings of unseen tokens
    result = fast(matrix, block)
    assert not result[:20].round(6).any() and error(result, reference(matrix, block)) < 5e-3


def test_singular_values_around_the_floor_are_not_blown_up():
    matrix = with_spectrum((64, 200), np.logspace(0, -7, 64))
    assert error(fast(matrix), reference(matrix, 64)) < 0.02


@pytest.mark.parametrize("scale", [1e-30, 1e30])
def test_the_scale_does_not_matter(scale):
    matrix = with_spectrum((8, 20), np.arange(1, 9))
    assert error(fast(matrix * scale, 4) / scale, reference(matrix, 4)) < 1e-4


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_one_non_finite_entry_reaches_the_result(value):
    matrix = np.ones((6, 9))
    matrix[4, 2] = value
    assert not np.isfinite(fast(matrix, 2)).all()


def test_an_eigensolver_that_does_not_converge_is_repeated_in_float64(monkeypatch):
    eigh = torch.linalg.eigh

    def failing(gram):
        if gram.dtype == torch.float32:
            raise torch.linalg.LinAlgError("failed to converge")
        return eigh(gram)

    monkeypatch.setattr(torch.linalg, "eigh", failing)
    matrix = with_spectrum((8, 20), np.arange(1, 9))
    assert error(fast(matrix, 4), reference(matrix, 4)) < 1e-4
