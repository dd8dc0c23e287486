"""Released functions for one Megatron file, on top of ``data.tokens``. Only ``_compat`` refers to this module."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.megatron import Index, is_megatron, megatron_files, read_index
from torchtitan_diloco.data.tokens.formats import read_header, scan, scan_ids
from torchtitan_diloco.data.tokens.listing import SETTING
from torchtitan_diloco.data.tokens.reader import TokenCorpus, digest_of
from torchtitan_diloco.data.tokens.source import file_stamp
from torchtitan_diloco.data.tokens.vocabulary import Vocabulary


class MegatronCorpus(TokenCorpus):
    """Windows of ``seq_len + 1`` tokens of one Megatron file. See `identify_megatron` for the last two arguments."""

    def __init__(self, path: Path, seq_len: int, digest: str, vocab_size: int) -> None:
        super().__init__([read_header(path.with_suffix(".bin"))], seq_len, digest, vocab_size)
        self.index = read_index(path.with_suffix(".idx"), read_ahead=False)


def only_megatron(config: RunConfig) -> bool:
    """Return whether every source is one Megatron file."""
    return bool(config.data.sources) and all(is_megatron(source.path) for source in config.data.sources)


def scan_tokens(path: Path, index: Index, *, setting: str = SETTING) -> tuple[str, int]:
    """Return the SHA-256 and the largest id of a .bin."""
    return scan_ids(path, index.dtype.str, 0, setting)


def verify_megatron(path: Path, *, setting: str = SETTING, force: bool = False) -> dict[str, Any]:
    """Return the hashes (``idx``, ``bin``) and the ``largest`` id, reading both files unless they have a stamp."""
    file = read_header(megatron_files(path, setting)[1], setting)
    return file_stamp(file.path).get(partial(scan, file, setting), force=force)


def identify_megatron(
    path: Path, tokenizer_sha256: str, seq_len: int, *, setting: str = SETTING
) -> tuple[str, int]:
    """Return the digest and the largest id plus one."""
    found = verify_megatron(path, setting=setting)
    file = read_header(megatron_files(path, setting)[1], setting)
    file = replace(file, sha256=found["bin"], index_sha256=found["idx"])
    return digest_of([file], Vocabulary(sha256=tokenizer_sha256), seq_len), found["largest"] + 1
