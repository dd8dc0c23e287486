"""Verify a corpus in full on first use, and cache the result until file sizes or modification times change.

The cache is one small file per corpus in ``$XDG_CACHE_HOME/torchtitan_diloco`` (``~/.cache`` by default). It is separate from
the corpus so that a copy with preserved times is verified again.
"""

import hashlib
import json
import logging
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from torchtitan_diloco.data.atomic import exclusive
from torchtitan_diloco.data.manifest import FILE_NAME, Manifest, load_manifest, sha256_file, verify
from torchtitan_diloco.data.megatron import check_megatron, scan_tokens
from torchtitan_diloco.durable import write_whole
from torchtitan_diloco.errors import Absent

logger = logging.getLogger(__name__)
_FORMAT = 1


def cache_folder() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "torchtitan_diloco"


def once(name: Path, files: Sequence[Path], check: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Return the result of ``check``, cached while the files' sizes and modification times are unchanged.

    Among concurrent processes, one runs the check and the others wait. If the cache is unwritable, the check runs every time,
    with a warning. Propagates errors from ``check``, and raises OSError for a missing file.
    """
    key = [_FORMAT, [[str(file.resolve()), file.stat().st_size, file.stat().st_mtime_ns] for file in files]]
    where = hashlib.sha256(str(name.resolve()).encode()).hexdigest()[:32]
    memory = cache_folder() / f"checked-{where}.json"
    if (known := _read_cache(memory, key)) is not None:
        return known
    try:
        memory.parent.mkdir(parents=True, exist_ok=True)
        with exclusive(memory):
            if (known := _read_cache(memory, key)) is not None:
                return known
            value = check()
            write_whole(memory, [json.dumps({"key": key, "value": value}).encode()])
            return value
    except OSError as error:
        if error.filename is None or not str(error.filename).startswith(str(memory.parent)):
            raise
        logger.warning("cannot remember that %s was checked (%s); it is checked at every start", name, error)
        return check()


def _read_cache(memory: Path, key: list[Any]) -> dict[str, Any] | None:
    try:
        known = json.loads(memory.read_text())
        return dict(known["value"]) if known["key"] == key else None
    except (OSError, ValueError, KeyError, TypeError):
        return None


def verify_once(path: str | Path, *, setting: str = "data.sources.path") -> Manifest:
    """The manifest of a prepared corpus whose every byte has been compared with it. Raises UserError as ``verify`` does."""
    manifest = load_manifest(path, setting=setting)
    folder = Path(path)
    files = [folder / FILE_NAME, *(folder / record.name for record in manifest.files)]
    if missing := [str(file) for file in files if not file.exists()]:
        raise Absent(f"{setting}: {path} is damaged: {', '.join(missing)} is missing; prepare it again")

    def check() -> dict[str, Any]:
        logger.info("first use of %s: reading all of it to compare it with its manifest", path)
        return {"digest": verify(path, setting=setting).digest}

    once(folder, files, check)
    return manifest


def identify_megatron(
    path: Path, tokenizer_sha256: str, seq_len: int, *, setting: str = "data.sources.path"
) -> tuple[str, int]:
    """(digest, largest id plus one) of a Megatron corpus, after reading all of it once.

    The digest is equal where index, tokens, tokenizer and sequence length are. Raises UserError when the files do not
    belong together.
    """
    idx, tokens = path.with_suffix(".idx"), path.with_suffix(".bin")
    index = check_megatron(path, setting=setting)

    def check() -> dict[str, Any]:
        logger.info("first use of %s: reading all of it", tokens)
        sha256, largest = scan_tokens(tokens, index, setting=setting)
        return {"idx": sha256_file(idx), "bin": sha256, "largest": largest}

    found = once(path.with_suffix(""), [idx, tokens], check)
    record = ["megatron", seq_len, found["idx"], found["bin"], tokenizer_sha256]
    return hashlib.sha256(json.dumps(record).encode()).hexdigest(), int(found["largest"]) + 1
