"""Fit a draft to the user's text: its source, its tokenizer, and the length and validation of the run."""

import glob
import hashlib
import json
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import get_args

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.hub_files import SCHEME, HubFiles
from torchtitan_diloco.config.parsing.expansion import as_written
from torchtitan_diloco.config.schema.diloco import DataSource, InputFormat
from torchtitan_diloco.config.tokenizer import auto_ending
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.data.preparing import documents
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.data.preparing.formats import format_suffix
from torchtitan_diloco.data.preparing.sources import named_files
from torchtitan_diloco.data.preparing.tokenizer_files import locate_tokenizer
from torchtitan_diloco.data.reading.source_weights import held_out_count
from torchtitan_diloco.data.selection import METADATA, skipped_note
from torchtitan_diloco.data.splits import RECORD_SUFFIXES
from torchtitan_diloco.data.tokens.reader import vocabulary_of
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.init.draft import Draft, Text

READ_CHARACTERS = 64_000_000
"""More than any recipe trains on. The rest of a longer text is first read by the run."""
SAMPLE_CHARACTERS = 4_000_000
ENCODED_SHARE = 0.02
"""A larger share of base64 gets a warning."""
_PIECE = 1 << 14
_LONG_WORD = re.compile(r"[A-Za-z0-9+/]{500,}")

TOKENIZER_ENTRIES = 2048
"""The size of a trained tokenizer, which is the vocabulary of the small recipes' model."""
LEAST_FREQUENCY = 5
"""A model cannot learn a token that occurs less often."""
EOS = "<|end_of_text|>"
POOR_BYTES_PER_TOKEN = 1.5
"""Below this, a tokenizer spells out most of a text byte by byte."""

EPOCHS = 3
PRETRAINED_EPOCHS = 1
"""A pretrained model begins to memorize a text in the second epoch."""
PRETRAINED_STEPS = 40
"""Keeps a first run of a small pretrained model to some minutes on a CPU."""
SCORED = 64
PRETRAINED_SCORED = 16
"""Sequences of one validation."""
FEWEST_SEQUENCES = 48
SHORTEST_SEQUENCE = 16
"""A short text gets shorter sequences, so that there are some to hold out and enough steps to learn."""
HELD_OUT_RANGE = (0.005, 0.1)


@dataclass(frozen=True, slots=True)
class TextSample:
    """Evenly spaced ``pieces`` of the first ``characters`` of a source's text. A short text is there in full."""

    text: Text
    source: DataSource
    pieces: list[str]
    characters: int


def read_sample(draft: Draft, given: Text, form: InputFormat | None) -> TextSample:
    """Find the text's files and format, and read them. Raises UserError if they are unreadable or empty."""
    text = given.given
    text_key = given.key
    if text.startswith(SCHEME):
        raise UserError(
            f"--text: {text} is for a run with --sites; for a first run here, download some of its files"
        )
    if not text or not text.isprintable():
        raise UserError(f"--text: give the path of a file or folder, not {text[:60]!r}")
    if form not in (None, *get_args(InputFormat)):
        raise UserError(f"--format: must be one of {', '.join(get_args(InputFormat))}, not {form!r}")
    text = os.path.expanduser(text)
    for written in (draft.output, Path(draft.get("job.dump_folder"), "data")):
        if written.resolve().is_relative_to(resolve(text).resolve()):
            raise UserError(
                f"--text: {written} would become part of the text in {text}; work outside that folder"
            )
    form = form or format_of(text, text_key)
    if form in ("file", "text", "lines") and text_key != "text":
        raise UserError(
            f"--text-key: {text} is plain text without columns; leave the option out, or give --format"
        )
    skipped: list[Path] = []
    files = [file for _, file in named_files([text], "--text", whole=form == "file", skipped=skipped)]
    pieces = list(_pieces(files, text_key, form))
    if not pieces:
        raise UserError(f"--text: {text} holds no text; give another file or folder")
    suffixes = Counter(file.suffix or "other" for file in files)
    kinds = ", ".join(f"{count:,} {kind}" for kind, count in suffixes.most_common())
    draft.remarks.append(f"Files: {kinds}." + " Each is one document." * (form == "file"))
    if skipped:
        draft.remarks.append(skipped_note(skipped))
    records = [file for file in files if format_suffix(file) in RECORD_SUFFIXES]
    if records and form == "file":
        draft.remarks.append(
            f"warning: {len(records)} file(s) of records, such as {records[0]}, are read as plain text, with their keys "
            "and delimiters; select either the text or the records with a quoted glob pattern"
        )
    characters = sum(map(len, pieces))
    sampled = pieces[:: 1 + characters // SAMPLE_CHARACTERS]
    if (share := _encoded_share(sampled)) > ENCODED_SHARE:
        draft.remarks.append(
            f"warning: about {share:.0%} of the text is base64, such as pictures inside HTML or Markdown; remove it, or "
            "select other files with a quoted glob pattern"
        )
    source = DataSource(path="", prepare_from=text, text_key=text_key, format=form, bos="tokenizer")
    return TextSample(given, source, sampled, characters)


def add_sources(draft: Draft, samples: Sequence[TextSample], tokenizer: Path) -> None:
    """Replace the recipe's sources. Call once the sequence length is final."""
    tables = []
    for sample, name in zip(samples, corpus_names(draft, [each.text for each in samples]), strict=True):
        source = sample.source
        ending = auto_ending(source, tokenizer, draft.get("training.seq_len"))
        table = {
            "path": f"{draft.get('job.dump_folder')}/data/{name}{ending}",
            "prepare_from": as_written(source.prepare_from),
            "format": source.format,
            "bos": source.bos,
        }
        tables.append(table | sample.text.settings())
    draft.put("data.sources", tables)


def corpus_names(draft: Draft, texts: Sequence[Text]) -> list[str]:
    """Name each corpus after the run's file and, in a mixture, after its text."""
    stem = draft.output.stem
    names = [f"{stem}-{_short_name(text.given)}" for text in texts] if len(texts) > 1 else [stem]
    names = [re.sub(r"[^\w-]", "_", name) for name in names]
    return [f"{name}-{number}" if names.count(name) > 1 else name for number, name in enumerate(names)]


def _short_name(given: str) -> str:
    """Return a dataset's name, or else the last name of a path that is no pattern."""
    if files := HubFiles.parse(given):
        return files.repository.partition("/")[2]
    names = [name for name in Path(given).parts if not glob.has_magic(name)]
    return names[-1].partition(".")[0] if names else "text"


def format_of(text: str, text_key: str) -> InputFormat:
    """Tell plain text from records by the largest file, since a folder of code may also hold some JSON or notebooks."""
    files = [file for _, file in named_files([text], "--text", whole=True)]
    for file in files:
        if not file.is_file():
            raise UserError(f"--text: there is no file or folder {file}")
    others = [file for file in files if format_suffix(file) != documents.NOTEBOOK_SUFFIX]
    if not others:
        return "file"
    largest = max(others, key=lambda file: (not METADATA.fullmatch(file.name), file.stat().st_size))
    with DocumentReader(largest, text_key=text_key, setting="--text") as reader:
        return "file" if reader.format == "text" else "auto"


def _encoded_share(pieces: list[str]) -> float:
    """Return the share of characters in long runs of base64. A DNA sequence or a number has no slash."""
    words = (word for piece in pieces for word in _LONG_WORD.findall(piece))
    return sum(len(word) for word in words if "/" in word) / sum(map(len, pieces))


def _pieces(files: list[Path], text_key: str, form: InputFormat) -> Iterator[str]:
    characters = 0
    for file in files:
        with DocumentReader(file, text_key=text_key, setting="--text", input_format=form) as reader:
            for text in reader.pieces():
                yield from (text[start : start + _PIECE] for start in range(0, len(text), _PIECE))
                characters += len(text)
                if characters >= READ_CHARACTERS:
                    return


@contextmanager
def chosen_tokenizer(
    draft: Draft, samples: Sequence[TextSample], given: str | None, weights: str | None
) -> Iterator[Path]:
    """Select the ``given`` tokenizer, that beside the ``weights``, or a new one. Yield a folder with its files."""
    if name := given or weights:
        yield use_tokenizer(draft, os.path.expanduser(name), weights)
        return
    files = {
        "tokenizer.json": _train_tokenizer(samples).to_str(),
        "tokenizer_config.json": json.dumps({"eos_token": EOS}),
    }
    # With the digest in its name, a new tokenizer never replaces that of an earlier run.
    digest = hashlib.sha256(files["tokenizer.json"].encode()).hexdigest()[:8]
    target = draft.output.parent / f"{draft.output.stem}-tokenizer-{digest}"
    draft.put("model.hf_assets_path", as_written(str(target)), "a tokenizer that was trained on the text")
    if draft.get("model.vocab_size") or draft.get("model.hf_fields"):
        draft.put("model.vocab_size", TOKENIZER_ENTRIES, "at least the tokenizer's entries")
    draft.remarks.append(f"Tokenizer: trained on the text, in {target}.")
    with TemporaryDirectory() as folder:
        for name, content in files.items():
            draft.files[target / name] = content
            Path(folder, name).write_text(content, encoding="utf-8")
        yield Path(folder)


def tokens_of_epoch(draft: Draft, samples: Sequence[TextSample], folder: Path) -> int:
    """Return the tokens of the mixture after which its first text begins to repeat."""
    counts = [_count_tokens(draft, sample, folder) for sample in samples]
    weights = [sample.text.weight or count for sample, count in zip(samples, counts, strict=True)]
    return round(min(count * sum(weights) / weight for count, weight in zip(counts, weights, strict=True)))


def _count_tokens(draft: Draft, sample: TextSample, folder: Path) -> int:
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


def use_tokenizer(draft: Draft, name: str, weights: str | None) -> Path:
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


def _train_tokenizer(samples: Sequence[TextSample]) -> Tokenizer:
    """Train a byte-level BPE, which can encode any text."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=TOKENIZER_ENTRIES,
        min_frequency=LEAST_FREQUENCY,
        special_tokens=[EOS],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([piece for sample in samples for piece in sample.pieces], trainer)
    return tokenizer


def fit_length(draft: Draft, tokens: int, *, is_pretrained: bool) -> None:
    """Set the sequence length, the held-out share and the steps. Raises UserError if the text fills no batch."""
    seq_len = draft.get("training.seq_len")
    while tokens < FEWEST_SEQUENCES * seq_len and seq_len > SHORTEST_SEQUENCE:
        seq_len //= 2
    sequences = tokens // seq_len
    islands = draft.get("semi_sync.num_islands") or len(draft.get("islands"))
    batch = islands * draft.get("training.local_batch_size")
    if sequences <= 2 * batch:
        raise UserError(
            f"--text: {tokens} tokens are too few to train on; give at least {(2 * batch + 1) * seq_len}"
        )
    scored = PRETRAINED_SCORED if is_pretrained else SCORED
    share = min(max(round(scored / sequences, 3), HELD_OUT_RANGE[0]), HELD_OUT_RANGE[1])
    steps_per_epoch = (sequences - held_out_count(sequences, share)) / batch

    recipe_steps = draft.get("training.steps")
    epochs, most = (PRETRAINED_EPOCHS, PRETRAINED_STEPS) if is_pretrained else (EPOCHS, recipe_steps)
    syncs_every_step = method_traits(draft.get("semi_sync.method", "diloco")).per_step
    interval = 1 if syncs_every_step else draft.get("semi_sync.sync_every", 1)
    fitting = int(epochs * steps_per_epoch) // interval * interval
    steps = max(min(fitting, most), 2 * interval)
    extent = f"{steps / steps_per_epoch:.2g} epochs of the text"

    draft.put("training.seq_len", seq_len)
    draft.put("training.steps", steps, extent)
    if budget := draft.get("training.tokens"):
        draft.put(
            "training.tokens", min(int(budget), steps * batch * seq_len), "the run ends when these are merged"
        )
    draft.put("lr_scheduler.warmup_steps", min(draft.get("lr_scheduler.warmup_steps"), steps // 4))
    draft.put("data.held_out", share, "share of the text that is kept for validation")
    draft.put("validation.enable", True)
    draft.put("validation.freq", max(2, steps // 4 // interval) * interval)
    draft.put("validation.sequences", scored)
    advice = f" The text is enough for training.steps = {fitting}." * (fitting > steps)
    draft.remarks.append(f"Length: {steps} steps, which are {extent}.{advice}")
