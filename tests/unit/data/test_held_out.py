"""The held-out split, and the order in which it is read."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import DataConfig, DataSource, RunConfig, ValidationConfig
from torchtitan_diloco.config.stages import names_of_paths
from torchtitan_diloco.data.corpus import Samples, Sequences
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading.held_out import HeldOutSet, batches, split
from torchtitan_diloco.data.reading.samples import Placement
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.check import findings

SOURCES = [DataSource(path="corpus")]


@dataclass
class Numbers:
    """A corpus of one-token sequences."""

    tokens: range
    digest: str = "0"
    vocab_size: int = 100

    def __len__(self) -> int:
        return len(self.tokens)

    def read(self, ids: np.ndarray) -> Sequences:
        rows = np.array(self.tokens)[ids, None]
        return Sequences(rows, rows, rows)


def read(*parts: Samples, rows: int = 4, **options: Any) -> list[int]:
    return [int(token) for batch in batches(parts, rows, **options) for token in batch.inputs[:, 0]]


@pytest.mark.parametrize(("share", "boundary"), [(0.0, 50), (1e-9, 49), (0.14, 43)])
def test_the_parts_are_disjoint_and_complete(share: float, boundary: int) -> None:
    whole = Numbers(range(50))
    training, held_out = split(whole, share)
    assert sorted(read(training)) == list(range(boundary))
    assert sorted(read(held_out)) == list(range(boundary, 50))
    assert (training.digest == whole.digest) == (share == 0)


def test_a_share_that_leaves_nothing_is_refused() -> None:
    with pytest.raises(UserError, match=r"^data\.held_out"):
        split(Numbers(range(3)), 0.9)


@pytest.mark.parametrize("ranks", [1, 3, 16])
def test_ranks_read_each_sequence_of_all_sources_once(ranks: int) -> None:
    parts = Numbers(range(10)), Numbers(range(10, 23))
    assert sorted(t for rank in range(ranks) for t in read(*parts, rank=rank, ranks=ranks)) == list(range(23))


def test_a_partial_pass_samples_all_sources_whatever_the_batch_size() -> None:
    parts = Numbers(range(50)), Numbers(range(50, 100))
    sample = read(*parts, limit=10)
    assert sample == read(*parts, rows=1)[:10]
    assert min(sample) < 50 <= max(sample)


@pytest.mark.parametrize(
    ("validation", "expected"),
    [
        (ValidationConfig(), HeldOutSet(sources=SOURCES, share=0.1, placement=Placement("blocks"))),
        (ValidationConfig(dataset_path="valid.bin"), HeldOutSet(corpus="valid.bin")),
        (ValidationConfig(dataset_path="allenai/c4"), None),
        (ValidationConfig(dataset="c4_test"), None),
    ],
)
def test_named_data_takes_precedence_over_the_share(
    validation: ValidationConfig, expected: HeldOutSet | None
) -> None:
    config = RunConfig(validation=validation, data=DataConfig(sources=SOURCES, held_out=0.1))
    assert HeldOutSet.of(config) == expected


def test_validating_on_training_data_gets_a_warning(tmp_path, monkeypatch) -> None:
    def warns(*lines: str) -> bool:
        (tmp_path / "run.toml").write_text("\n".join(["validation.enable = true", *lines]))
        return any(
            "not a held-out loss" in each
            for each in findings.check(load_config("run.toml"), findings.TRAINER)
        )

    monkeypatch.chdir(tmp_path)
    for name, text in {"a": "the king " * 9, "b": "the land " * 9, "c": "the king " * 9 + "\n"}.items():
        (tmp_path / f"{name}.txt").write_text(text)
    for name in ("a", "b", "c", "ab"):
        prepare([f"{letter}.txt" for letter in name], "bundled:bpe2048", 4, name)
    sources = 'data.sources = [{path = "a"}, {path = "absent"}, {path = "tokens.bin"}]'
    for path in ("a", "c", "ab", "./absent/", "tokens.idx", "b"):
        assert warns(sources, f'validation.dataset_path = "{path}"') == (path != "b")
    assert warns('validation.dataset_path = "a"', "[[islands]]", "id = 0", sources)
    assert warns('training.dataset = "c4"', 'validation.dataset = "c4"')
    assert not warns(sources, "data.held_out = 0.1")


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.parametrize("limit, sizes", [(1, [1, 1]), (6, [3, 3]), (20, [16, 4]), (9999, [5000, 4])])
def test_every_source_has_an_equal_part_of_a_sample_if_it_can(limit: int, sizes: list[int]) -> None:
    parts = Numbers(range(5000)), Numbers(range(5000, 5004))
    sample = HeldOutSet(sources=[DataSource(path="x/a"), DataSource(path="b.bin")]).sample(parts, limit)
    assert list(sample) == ["a", "b"]
    for chosen, part, size in zip(sample.values(), parts, sizes, strict=True):
        assert sorted(read(chosen)) == sorted(read(part, limit=size))


def test_sources_have_distinct_names() -> None:
    assert names_of_paths(["/site/web/", "code.bin"]) == ["web", "code"]
    assert names_of_paths(["/site/web/train", "/site/code/train"]) == ["web/train", "code/train"]
    assert len(set(names_of_paths(["a", "a.bin"]))) == 2


@pytest.mark.parametrize(
    ("run", "island", "warns"),
    [
        ("validation.steps = 2", "training.local_batch_size = 3", True),
        ("validation.steps = 2", "ranks = 2", True),
        ("validation.steps = 2", "ranks = 2\nparallelism.tensor_parallel_degree = 2", False),
        ("validation.sequences = 2", "ranks = 2", False),
        ("validation.sequences = 2", "validation.sequences = 3", True),
        ("", "ranks = 2", False),
        ("data.shared = false", 'data.sources = [{path = "b"}]', True),
        ("data.shared = false", 'data.sources = [{path = "/other/a"}]', False),
        ("", 'validation.dataset_path = "valid.bin"', True),
    ],
)
def test_islands_with_different_samples_get_a_warning(run: str, island: str, warns: bool, tmp_path) -> None:
    common = 'validation.enable = true\ndata.held_out = 0.1\ndata.sources = [{path = "a"}]'
    (tmp_path / "run.toml").write_text(f"{common}\n{run}\n[[islands]]\nid = 0\n[[islands]]\nid = 1\n{island}")
    assert any("not comparable" in note for note in load_config(tmp_path / "run.toml").notes) == warns


def test_two_sample_sizes_are_refused(tmp_path) -> None:
    (tmp_path / "run.toml").write_text("validation = {steps = 2, sequences = 8}")
    with pytest.raises(UserError, match=r"validation\.sequences.*validation\.steps = -1"):
        load_config(tmp_path / "run.toml")
