"""Long documents are tokenised in bounded pieces, with the same result as in one piece."""

from itertools import islice
from pathlib import Path

import numpy as np
import pytest
from tokenizers import Tokenizer, models, normalizers, processors, trainers

from torchtitan_diloco import assets
from torchtitan_diloco.data.preparing import parsers
from torchtitan_diloco.data.preparing import prepare as prepare_module
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.data.preparing.packing import Continuation, Encoder
from torchtitan_diloco.data.preparing.prepare import prepare


@pytest.fixture(scope="module")
def text() -> str:
    with DocumentReader(assets.resolve("bundled:kjv")) as reader:
        return "\n".join(islice(reader, 25))


def test_pieces_are_exact_where_tokens_span_words(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    text = text[:20_000]
    tokenizer = Tokenizer(models.BPE())
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("_"), normalizers.Replace(" ", "_")])
    tokenizer.train_from_iterator([text], trainers.BpeTrainer(vocab_size=200, show_progress=False))
    tokenizer.post_processor = processors.TemplateProcessing(
        "s $A e", special_tokens=[("s", 300), ("e", 301)]
    )
    monkeypatch.setattr(parsers, "PIECE_CHARACTERS", 500)
    first, *rest = (ids for (ids,) in Encoder(tokenizer, [302], [], np.uint16).batches([text], 1))
    assert len(rest) > 5 and all(isinstance(ids, Continuation) for ids in rest)
    assert np.concatenate([first, *(ids[1:] for ids in rest)]).tolist() == [302, *tokenizer.encode(text).ids]


def test_one_long_line_is_read_in_pieces(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("word " * 100_000)
    with DocumentReader(tmp_path / "a.txt") as reader:
        assert max(map(len, reader.pieces())) <= 2 * parsers.PIECE_CHARACTERS


@pytest.mark.ci
@pytest.mark.parametrize("workers", [False, True])
def test_pieces_give_the_same_corpus(
    text: str, workers: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert len(text) > 1.1 * parsers.PIECE_CHARACTERS
    inputs = [tmp_path / "a.txt", tmp_path / "b.jsonl"]
    inputs[0].write_text(f"short\n\n{text}\n\nend", encoding="utf-8")
    inputs[1].write_text('{"text": null}')
    with monkeypatch.context() as patch:
        patch.setattr(parsers, "PIECE_CHARACTERS", 1 << 30)
        whole = prepare(inputs, "bundled:bpe2048", 8, tmp_path / "whole")
    if workers:
        monkeypatch.setattr(prepare_module, "CHUNK_BYTES", 500)
    messages: list[str] = []
    assert prepare(inputs, "bundled:bpe2048", 8, tmp_path / "pieces", jobs=1, report=messages.append) == whole
    assert f"warning: {inputs[1]} holds no documents" in messages
    assert messages[-2].startswith("skipped 1 record")
    assert messages[-1].endswith("give --format file")
