"""Choose or train the tokenizer of a draft, and count the text's tokens."""

import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.parsing.expansion import as_written
from torchtitan_diloco.data.preparing.tokenizer_files import locate_tokenizer
from torchtitan_diloco.data.tokens.vocabulary import vocabulary_of
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.init.text import READ_CHARACTERS, TextSample

ENTRIES = 2048
"""The vocabulary of the small recipes' model."""
LEAST_FREQUENCY = 5
"""A model cannot learn a token that occurs less often."""
EOS = "<|end_of_text|>"
POOR_BYTES_PER_TOKEN = 1.5
"""Below this, a tokenizer spells out most of a text byte by byte."""


@contextmanager
def chosen(draft: Draft, sample: TextSample, given: str | None, weights: str | None) -> Iterator[Path]:
    """Select the ``given`` tokenizer, that beside the ``weights``, or a new one. Yield a folder with its files."""
    if name := given or weights:
        yield use_existing(draft, os.path.expanduser(name), weights)
        return
    files = {
        "tokenizer.json": _train(sample).to_str(),
        "tokenizer_config.json": json.dumps({"eos_token": EOS}),
    }
    # With the digest in its name, a new tokenizer never replaces that of an earlier run.
    digest = hashlib.sha256(files["tokenizer.json"].encode()).hexdigest()[:8]
    target = draft.output.parent / f"{draft.output.stem}-tokenizer-{digest}"
    draft.put("model.hf_assets_path", as_written(str(target)), "a tokenizer that was trained on the text")
    draft.remarks.append(f"Tokenizer: trained on the text, in {target}.")
    with TemporaryDirectory() as folder:
        for name, content in files.items():
            draft.files[target / name] = content
            Path(folder, name).write_text(content, encoding="utf-8")
        yield Path(folder)


def count_tokens(draft: Draft, sample: TextSample, folder: Path) -> int:
    """Count the sample's tokens, and return that count scaled to all the text that was read."""
    encoded = vocabulary_of(folder).tokenizer.encode_batch_fast(sample.pieces, add_special_tokens=False)
    counted = max(1, sum(map(len, encoded)))
    text = "".join(sample.pieces)
    tokens = counted * sample.characters // len(text)
    bytes_per_token = len(text.encode()) / counted
    about = "about" if sample.characters < READ_CHARACTERS else "more than"
    draft.remarks.append(f"Text: {about} {tokens:,} tokens, of {bytes_per_token:.1f} bytes on average.")
    if bytes_per_token < POOR_BYTES_PER_TOKEN and not draft.files:
        draft.remarks.append(
            "warning: the tokenizer splits this text almost into single bytes; choose a --tokenizer or --model for its "
            "language, or give neither to train a tokenizer"
        )
    return tokens


def use_existing(draft: Draft, name: str, weights: str | None) -> Path:
    """Set the tokenizer with this path or Hub name, and return its folder. Raises UserError."""
    located = locate_tokenizer(name, "--tokenizer")
    folder = resolve(located)
    if not (folder / "tokenizer.json").is_file():
        raise UserError(
            f"--tokenizer: there is no tokenizer.json in {located}; give a folder with one, or OWNER/NAME"
        )
    vocabulary = vocabulary_of(folder)
    if vocabulary.eos_id is None:
        raise UserError(
            f'--tokenizer: {name} has no end-of-text token; set "eos_token" in its tokenizer_config.json'
        )
    draft.put("model.hf_assets_path", as_written(located), "the tokenizer")
    if weights is None:
        draft.put("model.vocab_size", vocabulary.entries, "at least the tokenizer's entries")
    elif Path(weights, "tokenizer.json").is_file() and vocabulary_of(weights).sha256 != vocabulary.sha256:
        raise UserError(
            "--tokenizer: --model was trained with its own tokenizer; leave out one of the two options"
        )
    return folder


def _train(sample: TextSample) -> Tokenizer:
    """Train a byte-level BPE, which can encode any text."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=ENTRIES,
        min_frequency=LEAST_FREQUENCY,
        special_tokens=[EOS],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(sample.pieces, trainer)
    return tokenizer
