"""A corpus that is read in longer sequences gives what a corpus that was prepared for them does."""

import random

import numpy as np
import pytest

from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.reading.samples import open_samples
from torchtitan_diloco.errors import UserError

TOKENIZER = "bundled:bpe2048"


@pytest.fixture
def text(tmp_path):
    draw = random.Random(0)
    words = ("and", "the", "king", "had", "sons")
    documents = (" ".join(draw.choices(words, k=draw.randint(1, 40))) for _ in range(300))
    (tmp_path / "text.txt").write_text("\n\n".join(documents))
    return str(tmp_path / "text.txt")


@pytest.mark.parametrize("length", [8, 12, 64])
def test_joined_rows_equal_those_of_a_second_preparation(text, tmp_path, length):
    joined = open_samples(
        DataSource(path=str(tmp_path / "short"), prepare_from=text, seq_len=4), TOKENIZER, length
    )
    prepared = open_samples(DataSource(path=str(tmp_path / "long"), prepare_from=text), TOKENIZER, length)
    assert len(joined) == len(prepared)
    ids = np.random.default_rng(0).permutation(len(prepared))
    np.testing.assert_array_equal(joined.read(ids), prepared.read(ids))


def test_a_corpus_that_is_shorter_than_a_sequence_is_refused(text, tmp_path):
    with pytest.raises(UserError, match="fewer tokens than one sequence"):
        open_samples(
            DataSource(path=str(tmp_path / "short"), prepare_from=text, seq_len=4), TOKENIZER, 1 << 20
        )
