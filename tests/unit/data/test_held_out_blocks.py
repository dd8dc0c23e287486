"""New runs hold out blocks from the whole of each source, and stored runs keep its end."""

import numpy as np
import pytest

from tests.helpers.hub_requests import Talker, a_hub, a_run, commit
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.reading.held_out import split
from torchtitan_diloco.data.reading.samples import Placement
from torchtitan_diloco.hub.storage.store import FileStore
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.outer.spec import HELD_OUT_FROM
from torchtitan_diloco.store.model_record import ModelRecord


class Numbers:
    """A corpus whose samples are their ids."""

    digest = "0"
    vocab_size = 0

    def __init__(self, size):
        self._size = size

    def __len__(self):
        return self._size

    def read(self, ids):
        return ids


def everything(part) -> list[int]:
    return part.read(np.arange(len(part))).tolist()


@pytest.mark.parametrize("size", [2, 3, 17, 256, 1000, 5003])
@pytest.mark.parametrize("share", [1e-6, 0.05, 0.5, 0.7])
def test_every_sequence_is_in_exactly_one_part(size, share):
    training, held = split(Numbers(size), share, Placement("blocks"))
    assert sorted(everything(training) + everything(held)) == list(range(size))
    earlier = split(Numbers(size), share)
    assert len(held) == len(earlier[1])
    assert len({part.digest for part in (training, held, *earlier)}) == 4


def test_the_blocks_never_move():
    training, held = split(Numbers(100), 0.04, Placement("blocks"))
    assert everything(held) == [12, 37, 62, 87]
    assert training.digest.startswith("df599dd0299f")


def test_every_part_of_a_huge_source_has_its_share():
    size = 5 * 10**9
    held = np.array(everything(split(Numbers(size), 1e-5, Placement("blocks"))[1]))
    assert np.bincount(held * 8 // size).tolist() == [6250] * 8


@pytest.mark.parametrize("stored, expected", [({}, "end"), ({"held_out_from": "blocks"}, "blocks")])
def test_a_run_from_other_weights_holds_out_the_samples_that_those_have_not_seen(tmp_path, stored, expected):
    ModelRecord({}, {"data": {"held_out": 0.1, **stored}}).write(tmp_path / "step-4")
    file = tmp_path / "run.toml"
    file.write_text('data.sources = [{ path = "corpus" }]')
    assert load_config(file).config.data.held_out_from == "blocks"
    resolved = load_config(file, {"checkpoint.initial_load_path": str(tmp_path / "step-4")})
    assert resolved.config.data.held_out_from == expected


def test_a_hub_refuses_other_held_out_samples_even_as_an_amendment(tmp_path):
    stored = {"data.held_out": 0.1, HELD_OUT_FROM: "end"}
    hub = a_hub(store=FileStore(tmp_path))
    commit(hub, a_run(hub, **stored), 0)
    hub.run.store.close()
    hub = a_hub(store=FileStore(tmp_path))
    with pytest.raises(
        RequestError, match=r"held_out_from: 'blocks' here, 'end' in the run.* cannot be changed"
    ):
        Talker(hub, 0, "b").join(amend=True, **stored | {HELD_OUT_FROM: "blocks"})
    hub.run.store.close()
