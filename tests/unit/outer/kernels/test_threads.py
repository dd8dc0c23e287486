"""Tiles on several threads."""

import threading

import pytest
import torch

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.kernels.tiles import MIN_SPREAD_VALUES, PIECE, LazyTiles, spread
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState


@pytest.fixture(autouse=True)
def three_threads():
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    yield
    torch.set_num_threads(before)


def test_items_run_at_once_on_one_torch_thread_each_and_keep_their_order():
    together = threading.Barrier(3, timeout=HANG_S)
    found = spread(lambda i: (i, together.wait() >= 0, torch.get_num_threads()), range(6), MIN_SPREAD_VALUES)
    assert found == [(i, True, 1) for i in range(6)] and torch.get_num_threads() == 3


def test_little_work_stays_on_the_calling_thread():
    assert set(spread(lambda _: threading.get_ident(), range(6), MIN_SPREAD_VALUES - 1)) == {
        threading.get_ident()
    }


def lazy(values, failing=None):
    out = torch.full_like(values, torch.nan)

    def job(start):
        here = slice(start, start + PIECE)
        return here, lambda: 1 / 0 if start == failing else out[here].copy_(values[here])

    return Merged(out, LazyTiles(map(job, range(0, len(values), PIECE))))


def outer_step(merged):
    fragments = whole_model([TensorSpec("w", merged.delta.shape, torch.float32)])
    state = OuterState.found(fragments, OuterSGD(0.5, 0.9), [torch.zeros_like(merged.delta)])
    return state.outer_step(0, 0)(merged)


@pytest.mark.parametrize("failing", [0, 2, 5])
def test_a_failed_tile_ends_the_outer_step_and_the_next_one_works(failing):
    values = torch.randn(6 * PIECE)
    with pytest.raises(ZeroDivisionError):
        outer_step(lazy(values, failing * PIECE))
    assert torch.equal(outer_step(lazy(values)).anchor, -0.5 * values)


def test_tiles_that_were_read_already_are_not_computed_again():
    merged = lazy(torch.ones(4 * PIECE))
    merged.delta[next(merged.pieces)] = 4
    assert outer_step(merged).anchor[[0, PIECE - 1, PIECE]].tolist() == [-2, -2, -0.5]
