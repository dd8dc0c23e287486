"""Write the study's text and character tokenizer: ``python -m benchmarks.study.corpus``."""

import gzip
import json
import random
import re
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from torchtitan_diloco.durable import write_whole
from torchtitan_diloco.errors import UserError

GCIDE = Path("/usr/share/dictd/gcide.dict.dz")
TEXT, TOKENIZER = Path("outputs/data/gcide.txt"), Path("outputs/data/characters")
EOS = "<|end_of_text|>"
DOCUMENT_CHARACTERS, DOCUMENTS = 1024, 8192


def write_tokenizer(folder: Path) -> None:
    """One token for each of the 95 printable ASCII characters, and the end of a document."""
    vocabulary = {token: number for number, token in enumerate([*map(chr, range(32, 127)), EOS])}
    tokenizer = Tokenizer(models.BPE(vocabulary, []))
    tokenizer.add_special_tokens([EOS])
    tokenizer.decoder = decoders.Fuse()
    _save(tokenizer, folder)


def write_subword_tokenizer(folder: Path, text: Path, size: int) -> None:
    """Train a BPE vocabulary of ``size`` tokens on the documents of a text."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(vocab_size=size, special_tokens=[EOS], show_progress=False)
    tokenizer.train_from_iterator(text.read_text().split("\n\n"), trainer)
    _save(tokenizer, folder)


def _save(tokenizer: Tokenizer, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    write_whole(folder / "tokenizer.json", [tokenizer.to_str().encode()])
    write_whole(folder / "tokenizer_config.json", [json.dumps({"eos_token": EOS}).encode()])


def documents(dictionary: bytes, limit: int | None = DOCUMENTS) -> list[bytes]:
    """Draw disjoint pieces in random order, because the dictionary is sorted and the held-out share is the corpus's end."""
    text = re.sub(rb"[^!-~]+", b" ", dictionary.replace(b"[1913 Webster]", b""))
    pieces = [text[i : i + DOCUMENT_CHARACTERS] for i in range(0, len(text), DOCUMENT_CHARACTERS)]
    return random.Random(0).sample(pieces, min(limit or len(pieces), len(pieces)))


def write_inputs(dictionary: Path = GCIDE) -> None:
    """Write the files that base.toml names, below the working directory. Raises UserError without the dictionary."""
    write_tokenizer(TOKENIZER)
    write_text(TEXT, dictionary, DOCUMENTS)


def write_text(path: Path, dictionary: Path = GCIDE, limit: int | None = None) -> None:
    """Write up to ``limit`` documents, unless the file exists. Raises UserError without the dictionary."""
    if path.exists():
        return
    if not dictionary.exists():
        raise UserError(f"{dictionary} is missing; install Debian's dict-gcide")
    write_whole(path, [b"\n\n".join(documents(gzip.decompress(dictionary.read_bytes()), limit))])


if __name__ == "__main__":
    write_inputs()
