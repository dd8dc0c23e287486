"""Files as documents, and BOS only where the tokenizer adds it."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from tokenizers import Tokenizer, processors

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import DataConfig, DataSource, ModelConfig, RunConfig
from torchtitan_diloco.data.preparing import parsers
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading.framing import trains_with_bos
from torchtitan_diloco.data.reading.samples import open_samples
from torchtitan_diloco.data.tokens.reader import tokenizer_warnings, vocabulary_of
from torchtitan_diloco.data.tokens.source import described_files
from torchtitan_diloco.errors import UserError

BOOK = "".join(f"# Day {day}\n\n\n    The water rose.  \n" for day in range(200))
BUNDLED = "bundled:bpe2048"


@pytest.fixture(autouse=True)
def book(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("book.md").write_text(BOOK)


def source(**options):
    return DataSource(path="corpus", prepare_from="book.md", **options)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_book_streams_in_pieces_and_gets_the_ids_of_the_whole(newline, monkeypatch):
    monkeypatch.setattr(parsers, "PIECE_CHARACTERS", 1000)
    Path("book.md").write_text(BOOK, newline=newline, encoding="utf-8-sig")
    with DocumentReader(Path("book.md"), input_format="file") as reader:
        assert max(map(len, reader.pieces())) <= 3000
    corpus = open_samples(source(format="file", bos="tokenizer"), BUNDLED, 16)
    ids = vocabulary_of(BUNDLED).tokenizer.encode(BOOK).ids
    assert corpus.manifest.counts.documents == 1
    assert corpus.read(np.arange(len(corpus))).inputs.ravel().tolist() == ids[: len(ids) // 16 * 16]


@pytest.mark.parametrize(
    "bos, adds, count", [("always", False, 1), ("tokenizer", False, 0), ("tokenizer", True, 1)]
)
def test_documents_begin_with_bos_as_the_export_will_say(bos, adds, count):
    shutil.copytree(resolve(BUNDLED), "tok")
    if adds:
        tokenizer = Tokenizer.from_file("tok/tokenizer.json")
        name = tokenizer.id_to_token(0)
        tokenizer.post_processor = processors.TemplateProcessing(f"{name} $A", special_tokens=[(name, 0)])
        tokenizer.save("tok/tokenizer.json")
    corpus = open_samples(source(format="file", bos=bos), "tok", 16)
    assert corpus.read(np.arange(1)).inputs[0].tolist().count(0) == count
    config = RunConfig(
        model=ModelConfig(hf_assets_path="tok"), data=DataConfig(sources=[DataSource(path="corpus")])
    )
    assert trains_with_bos(config) == bool(count)


@pytest.mark.parametrize("key, value", [("format", "file"), ("bos", "tokenizer"), ("text_key", "body")])
def test_an_option_that_cannot_take_effect_is_refused(key, value):
    earlier = source(bos="always")
    open_samples(earlier, BUNDLED, 16)
    open_samples(source(), BUNDLED, 16)  # the defaults accept any corpus
    with pytest.raises(UserError, match=f"data.sources.{key}: the corpus") as caught:
        open_samples(source(**{key: value}), BUNDLED, 16)
    assert f'set {key} = "{getattr(earlier, key) or "none"}"' in str(caught.value)
    with pytest.raises(UserError, match="give another folder"):
        prepare(["book.md"], BUNDLED, 16, "corpus", **{key.replace("format", "input_format"): value})
    Path("run.toml").write_text(f'data.sources = [{{path = "corpus", {key} = "{value}"}}]')
    with pytest.raises(UserError, match="applies only to prepare_from"):
        load_config("run.toml")


@pytest.mark.parametrize("pad", [1, 2])
def test_padding_is_named_and_not_blamed_on_the_tokenizer(pad):
    vocabulary = vocabulary_of(BUNDLED)
    row = vocabulary.tokenizer.encode("And the water rose in the land.").ids + [pad] * 90 + [1]
    np.save("padded.npy", np.array(row * 50, dtype="<u2"))
    (warning,) = tokenizer_warnings(described_files("padded.npy"), vocabulary)
    assert "hold padding" in warning
