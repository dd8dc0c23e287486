"""Write a model's tokenizer and corpus from Debian's dictionaries."""

import gzip
import json
import random
import re
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from benchmarks.speed_up.arms import Model
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.files import write_whole

DICTIONARIES = Path("/usr/share/dictd")
EOS = "<|end_of_text|>"
DOCUMENT_CHARACTERS = 1024


def prepare_corpus(model: Model) -> None:
    """Write the tokenizer and the corpora that the model's file names, unless they exist. Raises UserError."""
    config = model.config({})
    tokenizer = Path(config.model.hf_assets_path)
    corpora = [Path(source.path) for source in config.data.sources]
    if all(corpus.exists() for corpus in corpora):
        return
    dictionaries = list(map(_dictionary, model.dictionaries))
    if len(corpora) == 1:
        dictionaries = [b"".join(dictionaries)]
    sources = [documents(dictionary, model.documents) for dictionary in dictionaries]
    tokenizer.mkdir(parents=True, exist_ok=True)
    _write_tokenizer(tokenizer, [piece for pieces in sources for piece in pieces], config.model.vocab_size)
    for corpus, pieces in zip(corpora, sources, strict=True):
        if not corpus.exists():
            text = corpus.with_suffix(".txt")
            text.write_bytes(b"\n\n".join(pieces))
            prepare([text], str(tokenizer), config.training.seq_len, corpus)


def _dictionary(name: str) -> bytes:
    path = DICTIONARIES / f"{name}.dict.dz"
    if not path.exists():
        raise UserError(f"{path} is missing; install Debian's dict-{name}")
    return gzip.decompress(path.read_bytes())


def documents(dictionary: bytes, limit: int | None) -> list[bytes]:
    """Draw disjoint pieces in random order, because the dictionary is sorted and the held-out share is the corpus's end."""
    text = re.sub(rb"[^!-~]+", b" ", dictionary.replace(b"[1913 Webster]", b""))
    pieces = [text[i : i + DOCUMENT_CHARACTERS] for i in range(0, len(text), DOCUMENT_CHARACTERS)]
    return random.Random(0).sample(pieces, min(limit or len(pieces), len(pieces)))


def _write_tokenizer(folder: Path, pieces: list[bytes], size: int) -> None:
    """Train a BPE vocabulary of ``size`` tokens on these documents."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(vocab_size=size, special_tokens=[EOS], show_progress=False)
    tokenizer.train_from_iterator([piece.decode() for piece in pieces], trainer)
    write_whole(folder / "tokenizer.json", [tokenizer.to_str().encode()])
    write_whole(folder / "tokenizer_config.json", [json.dumps({"eos_token": EOS}).encode()])
