"""Decode token files, and judge whether a tokenizer can have made them."""

import math
from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise

import numpy as np

from torchtitan_diloco.data.tokens.formats import TokenFile, recorded_tokenizer
from torchtitan_diloco.data.tokens.reader import MappedFile
from torchtitan_diloco.data.tokens.vocabulary import Vocabulary
from torchtitan_diloco.errors import Finding

SHOWN_TOKENS = 40
SAMPLED_FILES = 32
LEAST_AGREEMENT = 0.95
"""See `agreement`. A tokenizer reproduces nearly all of its own pairs."""
MOST_REPEATS = 0.5
"""If a larger share of the ids lies within long runs of one id, the file is padded."""
_RUN = 8
_PLACES = 4  # in each file, so that one unusual document does not decide
_PLACE_TOKENS = 512
_FEWEST_PAIRS = 200


def decoded(ids: Sequence[int], vocabulary: Vocabulary | None) -> str:
    """Return the first ids as quoted text with escaped control characters, or as numbers without a tokenizer."""
    ids = list(ids[:SHOWN_TOKENS])
    if vocabulary is None or vocabulary.tokenizer is None or not _in_range(ids, vocabulary):
        return f"the ids {' '.join(map(str, ids))}"
    return repr(vocabulary.tokenizer.decode(ids, skip_special_tokens=False))


def first_ids(file: TokenFile) -> list[int]:
    return list(MappedFile(file).ids[:SHOWN_TOKENS].tolist())


def tokenizer_warnings(
    files: Sequence[TokenFile], vocabulary: Vocabulary, most: int = SAMPLED_FILES
) -> Iterator[str]:
    """Yield the signs of padding or of another tokenizer in up to ``most`` of the files. Raises UserError."""
    files = [file for file in files if file.tokens]
    if not files or vocabulary.entries is None:
        return
    sample = files[:: math.ceil(len(files) / most)]
    recorded = sorted(set(map(recorded_tokenizer, sample)) - {""})
    named = f" (recorded: {', '.join(map(repr, recorded))})" if recorded else ""
    limit = int(np.iinfo(files[0].dtype).max) + 1
    # Special tokens may have been added after the corpus was made.
    if any(number not in vocabulary.special_ids for number in range(limit, vocabulary.entries)):
        yield Finding(
            f"{files[0].path} has {files[0].width} bytes per id, too few for the tokenizer's {vocabulary.entries:,} "
            f"entries, so its ids have wrapped or are another tokenizer's{named}",
            "check the tokenizer, or write the files with 4 bytes per id",
        )
    elif padded := [(file, share) for file in sample if (share := _repeated_share(file)) > MOST_REPEATS]:
        yield Finding(
            f"{padded[0][1]:.0%} of the first ids of {padded[0][0].path} repeat the id before them, so the file seems to "
            "hold padding, which the model would be trained on",
            "write the documents without padding",
        )
    elif foreign := [file for file in sample if agreement(file, vocabulary) < LEAST_AGREEMENT]:
        others = f" and {len(foreign) - 1} more of {len(sample)} sampled files" if foreign[1:] else ""
        yield Finding(
            f"the ids of {foreign[0].path}{others} are not what this tokenizer makes of any text, so they seem to be "
            f"another tokenizer's{named}. They begin {decoded(first_ids(foreign[0]), vocabulary)}",
            "use the tokenizer that made the files",
        )


def _repeated_share(file: TokenFile) -> float:
    """Return the share of the first ids that lie in blocks of one id; 0 if there is too little to judge."""
    ids = MappedFile(file).head()
    blocks = ids[: len(ids) // _RUN * _RUN].reshape(-1, _RUN)
    return float((blocks == blocks[:, :1]).all(axis=1).mean()) if len(ids) >= _FEWEST_PAIRS else 0.0


def agreement(file: TokenFile, vocabulary: Vocabulary) -> float:
    """Decode parts of a file, encode the text again, and return the share of the pairs of adjacent ids that recur.

    Another tokenizer's ids decode to fragments of words, which this one would have joined differently. The result is 1
    if there is too little to judge.
    """
    ids = MappedFile(file).ids
    tokenizer = vocabulary.tokenizer
    if tokenizer.decoder is None:  # it then joins tokens with spaces, which is not the text
        return 1.0
    recurs: list[bool] = []
    for begin in range(0, len(ids), max(_PLACE_TOKENS, math.ceil(len(ids) / _PLACES))):
        part = ids[begin : begin + _PLACE_TOKENS].tolist()
        if not _in_range(part, vocabulary):
            return 0.0
        for is_special, group in groupby(part, vocabulary.special_ids.__contains__):
            if not is_special:
                run = list(group)
                try:
                    again = set(
                        pairwise(tokenizer.encode(tokenizer.decode(run), add_special_tokens=False).ids)
                    )
                except Exception:  # noqa: BLE001 - the library's only class, as for text without an unknown token
                    continue
                # The first and the last token may be cut off from their words.
                recurs += [pair in again for pair in pairwise(run[1:-1])]
    return sum(recurs) / len(recurs) if len(recurs) >= _FEWEST_PAIRS else 1.0


def _in_range(ids: Sequence[int], vocabulary: Vocabulary) -> bool:
    return all(0 <= number < (vocabulary.entries or 0) for number in ids)
