"""With TorchTitan's loader, no two islands, ranks or workers read the same document."""

from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from tests.helpers import tiny
from tests.helpers.text_data import SEQ_LEN, NumberTokenizer, documents_read, numbered, text_loader
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.assignment import Series
from torchtitan_diloco.semi_sync.data.counted import CountedBatches
from torchtitan_diloco.titan.loaders.partition import Reader, partition
from torchtitan_diloco.titan.loaders.upstream import PartitionState
from torchtitan_diloco.util.versions import TITAN_03

SECOND_OF_TWO = {"island.id": 1, "semi_sync.num_islands": 2}


def loader_of(reader: Reader | None, workers: int = 0, infinite: bool = False) -> Any:
    if TITAN_03:
        loader = replace(text_loader(workers), infinite=infinite).build(
            dp_world_size=1,
            dp_rank=0,
            tokenizer=NumberTokenizer.Config().build(tokenizer_path=""),
            seq_len=SEQ_LEN,
            local_batch_size=1,
        )
        if reader is not None:
            partition(loader, loader, reader, "training")
        return loader
    from torchtitan_diloco.titan.loaders.grain_loader import build_loader

    if workers or reader is None:
        pytest.skip("only the loader of TorchTitan 0.3 has workers and unlabelled positions")
    tokenizer = NumberTokenizer.Config().build(tokenizer_path="")
    return build_loader(
        replace(text_loader(), repeat=infinite), reader, "training", tokenizer, SEQ_LEN, SEQ_LEN
    )[0]


def state_of(loader: Any, reader: Reader) -> PartitionState:
    if not TITAN_03:
        from torchtitan_diloco.titan.loaders.grain_loader import GrainState

        loader = GrainState(loader, reader)
    return PartitionState(loader, reader)


def read(loader: Any, count: int | None = None) -> list[int]:
    return [int(batch[0]["input"][0, 0] if TITAN_03 else batch.input[0]) for batch in islice(loader, count)]


def train(folder: Path, steps: int, options: dict[str, Any]) -> list[int]:
    with tiny.single_rank():
        return documents_read(folder=str(folder), steps=steps, options=options)


@pytest.mark.ci
@pytest.mark.parametrize("files", [0, 1, 2, 6, 7])
@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_islands_of_unequal_size_read_every_document_once(files: int, workers: int, tmp_path: Path) -> None:
    seen = []
    with numbered(41, files, tmp_path):
        for island, ranks in enumerate([1, 3, 2]):
            for rank in range(ranks):
                reader = Reader(rank=rank, ranks=ranks, island=island, islands=3)
                seen += read(loader_of(reader, workers if island != 1 else 0))
    assert sorted(seen) == list(range(41))


@pytest.mark.ci
@pytest.mark.parametrize("files, workers", [(0, 0), (0, 2), (1, 0), (2, 2)])
def test_a_reader_resumes_at_its_position(files: int, workers: int, tmp_path: Path) -> None:
    reader = Reader(rank=0, ranks=1, island=1, islands=2)
    with numbered(12, files, tmp_path):
        straight, before, after = (loader_of(reader, workers, infinite=True) for _ in range(3))
    seen = read(before, 3)
    state_of(after, reader).load_state_dict(state_of(before, reader).state_dict())
    assert seen + read(after, 6) == read(straight, 9)


@pytest.mark.parametrize("islands, expected", [(1, [8, 9]), (2, [0, 1])])
def test_a_position_in_unsplit_data_is_kept_only_by_a_single_island(
    islands: int, expected: list[int]
) -> None:
    reader = Reader(rank=0, ranks=1, islands=islands)
    with numbered(12):
        before, after = loader_of(None), loader_of(reader)
    read(before, 8)
    state = PartitionState(after, reader)
    state.load_state_dict(before.state_dict())
    assert read(after, 2) == expected
    assert state.changes == ["semi_sync.num_islands"] * (islands > 1)


def test_fewer_documents_than_readers_are_refused() -> None:
    with numbered(3), pytest.raises(UserError, match=r"training\.dataset_path: 3 document"):
        loader_of(Reader(rank=0, ranks=2, islands=2), infinite=True)


@pytest.mark.ci
def test_the_trainer_reads_its_island_s_part_and_resumes_in_it(tmp_path: Path) -> None:
    assert train(tmp_path, 2, SECOND_OF_TWO) == [12, 13]
    assert train(tmp_path, 4, SECOND_OF_TWO) == [14, 15]


def test_another_number_of_islands_stops_the_job(tmp_path: Path) -> None:
    train(tmp_path, 2, SECOND_OF_TWO)
    with pytest.raises(
        UserError, match=r"split otherwise; restore semi_sync\.num_islands.*exclude_from_loading"
    ):
        train(tmp_path, 4, SECOND_OF_TWO | {"semi_sync.num_islands": 3})


@pytest.mark.ci
def test_a_job_without_a_checkpoint_continues_the_parts_of_one_with_more_ranks(tmp_path: Path) -> None:
    merged = {Series(0, 0, f"1x2x{SEQ_LEN}x1").stream(part): 2 for part in range(2)}
    follow = CountedBatches.follow
    with mock.patch.object(CountedBatches, "follow", lambda batches, *_, **__: follow(batches, merged)):
        assert train(tmp_path, 4, {"method": "diloco"}) == [2, 14, 3, 15]


def test_an_island_s_own_dataset_is_not_split(tmp_path: Path) -> None:
    assert train(tmp_path, 2, SECOND_OF_TWO | {"shared_data": False}) == [0, 1]


def test_an_island_without_a_part_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"island\.id: .* island 2 would repeat"):
        train(tmp_path, 1, SECOND_OF_TWO | {"island.id": 2, "method": "diloco"})
