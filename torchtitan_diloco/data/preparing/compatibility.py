"""Check that a prepared corpus matches the requested sequence length, tokenizer and source files."""

from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from torchtitan_diloco import assets
from torchtitan_diloco.config.tokenizer import tokenizer_sha256
from torchtitan_diloco.data.manifest import Manifest, sha256_file
from torchtitan_diloco.data.preparing.inputs import matches
from torchtitan_diloco.data.preparing.sources import named_files, source_name
from torchtitan_diloco.data.stamp import source_stamp
from torchtitan_diloco.errors import Finding, UserError


@dataclass(frozen=True, kw_only=True, slots=True)
class Settings:
    """User-facing names of the arguments, for error messages."""

    input: str = "data.sources.prepare_from"
    output: str = "data.sources.path"
    tokenizer: str = "model.hf_assets_path"
    seq_len: str = "training.seq_len"


def check_seq_len(manifest: Manifest, path: str | Path, seq_len: int) -> None:
    """Raise UserError unless the corpus was made for this sequence length."""
    if manifest.seq_len != seq_len:
        raise UserError(
            Finding(
                f"{Settings().seq_len}: is {seq_len}, but the corpus {path} was prepared for {manifest.seq_len}",
                f"set it to {manifest.seq_len}, or prepare the corpus again in another folder",
            )
        )


def check_fits(manifest: Manifest, path: str | Path, tokenizer_dir: str | Path, seq_len: int) -> None:
    """Raise UserError unless the corpus was made for this sequence length and tokenizer."""
    check_seq_len(manifest, path, seq_len)
    if manifest.tokenizer.sha256 != tokenizer_sha256(assets.resolve(tokenizer_dir)):
        raise UserError(
            Finding(
                f"{Settings().tokenizer}: the tokenizer {tokenizer_dir} is not the one that the corpus {path} was "
                f"prepared with ({manifest.tokenizer.path})",
                "use that tokenizer, or prepare the corpus again in another folder",
            )
        )


def check_same_source(manifest: Manifest, path: str | Path, prepare_from: str) -> None:
    """Raise UserError unless the corpus was made from the current ``prepare_from``. A deleted source is accepted.

    Hashing is slow, so the hash is cached until the source's size or modification time changes (see ``stamp``).
    """
    if not _is_same_source(manifest, Path(path), prepare_from):
        made_from = ", ".join(f"{record.name} ({record.bytes} bytes)" for record in manifest.sources[:3])
        made_from += ", ..." * (len(manifest.sources) > 3)
        raise UserError(
            f"{Settings().input}: the corpus {path} was made from {made_from}, not from {prepare_from} as it is now; "
            "remove the corpus or give another path"
        )


def _is_same_source(manifest: Manifest, corpus: Path, prepare_from: str) -> bool:
    place = assets.resolve(prepare_from)
    if not place.exists() and not matches(place):
        name = source_name(prepare_from)  # for a folder, the manifest lists its files
        return all(
            f"{record.name}/".startswith(f"{name}/") or fnmatchcase(record.name.partition("/")[0], name)
            for record in manifest.sources
        )
    given = list(
        named_files([prepare_from], Settings().input, is_prepared=True, whole=manifest.input_format == "file")
    )
    sizes = [(name, file.stat().st_size if file.exists() else -1) for name, file in given]
    if sizes != [(record.name, record.bytes) for record in manifest.sources]:
        return False
    files = [file for _, file in given]
    try:
        stamp = source_stamp(corpus, place, files)
        found = stamp.get(lambda: {"sha256": [sha256_file(file) for file in files]})
    except PermissionError:
        return True  # using the corpus does not require access to the source
    return bool(found["sha256"] == [record.sha256 for record in manifest.sources])
