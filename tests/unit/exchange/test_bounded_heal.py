"""A heal keeps at most two fragments in memory twice, and can still fall back on the old state."""

import weakref

import numpy as np
import pytest
import torch

from torchtitan_diloco.exchange.heal import StateDownloader
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.outer.fragments import TensorSpec, balanced
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState, StateStorage
from torchtitan_diloco.semi_sync.entry.histories import join_preserving_fork
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.outer_state import OuterParts

SIZE = 1 << 18
FRAGMENTS = balanced([TensorSpec(name, (SIZE,), torch.float32) for name in "abcd"], 4)


def history(delta, scratch=None):
    """Return a state after one slot per fragment, and weak references to its anchors' memory."""
    state = OuterState.found(FRAGMENTS, OuterSGD(1.0), [torch.zeros(SIZE)] * 4, storage=StateStorage(scratch))
    arrays = [np.full(SIZE, delta, np.float32) for _ in FRAGMENTS]
    for i, array in enumerate(arrays):
        state.commit(
            i, i, state.outer_step(i, i)(Merged.of(torch.from_numpy(array))), [0], delta, {}, {0: {}}
        )
    return state, [weakref.ref(array) for array in arrays]


def download(state, source, before_each):
    def get(name, upload):
        before_each(name)
        upload.values().copy_(source.tensors()[name])
        upload.add(0, upload.nbytes)

    StateDownloader().take(
        state, {"state": source.describe(), "tensors": [*source.tensors()]}, get, whole=True
    )


@pytest.mark.parametrize(("folder", "resident"), [(".", [4, 4, 3, 2]), ("unwritable", [4, 4, 4, 4])])
def test_replaced_fragments_leave_memory_even_if_a_copy_of_the_state_is_held(tmp_path, folder, resident):
    (state, memory), (source, _), seen = history(1, tmp_path / folder), history(2), []
    published = state.copy()
    download(state, source, lambda name: seen.append(sum(ref() is not None for ref in memory)))
    assert all(count <= most for count, most in zip(seen, resident, strict=True))
    assert state.describe() == source.describe()
    assert all((anchor == -1).all() for anchor in published.tensors().values())
    assert not list(tmp_path.iterdir())


def test_a_fork_is_saved_before_the_download_and_an_interrupted_heal_changes_nothing(tmp_path):
    (state, _), (source, _), trace = history(1, tmp_path), history(2), Trace(tmp_path, 0, "first")
    before = state.describe()

    def interrupt(name):
        (fork,) = tmp_path.glob("forks/*")
        assert OuterParts().read(fork)[0]["outer"] == before
        if name == "anchor.3":
            raise Unreachable("the source is lost")

    saved = lambda: ({"outer": state.describe()}, state.tensors())
    with pytest.raises(Unreachable):
        join_preserving_fork(lambda step: download(state, source, interrupt), 0, state, saved, trace)
    trace.close()
    assert state.describe() == before
    assert (state.outer_step(0, 4)(Merged.of(torch.ones(SIZE))).anchor == -2).all()
