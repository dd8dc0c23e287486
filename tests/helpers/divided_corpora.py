"""Corpora of many files, from whose sequences a test can tell the file."""

import json
from pathlib import Path

import numpy as np

from tests.helpers.documents import BOS, EOS
from tests.helpers.token_files import write_tokens
from torchtitan_diloco.cli import data
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.manifest import Manifest, load_manifest
from torchtitan_diloco.data.site.building import Builder

TOKENIZER = "bundled:bpe2048"
FIRST_MARK = 1000


def write_token_files(folder: Path, files: int, documents: int, seed: int = 0) -> Path:
    """Write Megatron files of unequal sizes. Every other id in file k is ``FIRST_MARK + k``."""
    rng = np.random.default_rng(seed)
    for number in range(files):
        texts = np.full((rng.integers(documents, 2 * documents), 30), FIRST_MARK + number)
        texts[:, ::2] = rng.integers(3, FIRST_MARK, texts[:, ::2].shape)
        write_tokens(folder / f"{2000 + number}/text", [[BOS, *text, EOS] for text in texts.tolist()])
    return folder


def write_text_files(folder: Path, files: int, documents: int) -> Path:
    folder.mkdir(parents=True)
    for number in range(files):
        texts = (f"In the year {number}, king {k} had {number * k % 97} sons." for k in range(documents))
        (folder / f"{number:03d}.jsonl").write_text(
            "".join(json.dumps({"text": text}) + "\n" for text in texts)
        )
    return folder


def ensure_prepared(
    path: str | Path, prepare_from: str, tokenizer: str | Path, seq_len: int, bos: str = "always"
) -> Manifest:
    """Make or check the corpus of a source, as a job does."""
    Builder(tokenizer, seq_len).build(DataSource(path=str(path), prepare_from=prepare_from, bos=bos))
    return load_manifest(path)


def command(*words: object) -> None:
    assert data.main(list(map(str, words))) == 0


def prepare_share(inputs: Path, corpus: Path, share: str, seq_len: int, *more: str) -> None:
    options = "--tokenizer", TOKENIZER, "--seq-len", seq_len, "--share", share
    command("prepare", "--input", inputs, "--output", corpus, *options, *more)
