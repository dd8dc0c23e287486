"""Name a corpus after the settings that it is prepared with.

A changed setting then leads to a new corpus, and earlier runs keep theirs.
"""

import hashlib
import json
import os
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.config.tokenizer import tokenizer_sha256
from torchtitan_diloco.errors import UserError

AUTO_ENDING = re.compile(r"\.auto-[0-9a-f]{8}$")
WITHOUT_BOS = "bos-left-out-by-default"
"""An empty file in a corpus for which ``bos = "auto"`` has left out the BOS token."""


def auto_ending(source: DataSource, tokenizer: str | Path, seq_len: int) -> str:
    """Return the ending of a source's path, which is equal at all sites. Raises UserError without the tokenizer."""
    bos = "tokenizer" if source.bos == "auto" else source.bos  # both prepare the same corpus
    options = [Path(source.prepare_from).name, source.text_key, source.format or "auto", bos]
    record = json.dumps([tokenizer_sha256(resolve(tokenizer)), seq_len, *options])
    return f".auto-{hashlib.sha256(record.encode()).hexdigest()[:8]}"


def rename_corpora(config: RunConfig, written: dict[str, str]) -> None:
    """Give each source the path of the corpus that fits its settings, in the run's sources and in those of its islands.

    ``written`` maps expanded paths to their written forms, and receives the new names.
    """
    for settings in ({"data.sources": config.data.sources}, *(table.settings for table in config.islands)):
        sources = settings.get("data.sources", [])
        tokenizer = str(settings.get("model.hf_assets_path", config.model.hf_assets_path))
        for i, source in enumerate(sources):
            # A subclass of str marks a path that cannot be expanded here, and must stay as it is.
            if not source.prepare_from or type(source.path) is not str:
                continue
            is_named = AUTO_ENDING.search(source.path)
            if not is_named and source.bos == "always" and os.path.exists(Path(source.path, WITHOUT_BOS)):
                # A new site has prepared that corpus before it had the run's defaults. Other runs may be reading it.
                sources[i] = replace(source, path=f"{source.path.rstrip('/')}.with-bos")
            elif is_named:
                with suppress(UserError, OSError):  # a machine without the tokenizer reads no corpus
                    ending = auto_ending(source, tokenizer, config.training.seq_len)
                    sources[i] = replace(source, path=AUTO_ENDING.sub(ending, source.path))
                    if source.path in written:
                        written[sources[i].path] = AUTO_ENDING.sub(ending, written[source.path])
            if source.format == "auto" and _has_whole_code(sources[i].path):
                # Likewise for a run that cuts its code at blank lines.
                sources[i] = replace(source, path=f"{sources[i].path.rstrip('/')}.cut")


def _has_whole_code(path: str) -> bool:
    """Read the one field of a corpus's manifest that its name depends on. `data.manifest` checks the others."""
    try:
        manifest = json.loads(Path(path, "manifest.json").read_bytes())
    except (
        OSError,
        ValueError,
        RecursionError,
    ):  # the corpus is yet to be prepared, or opening it reports the damage
        return False
    return isinstance(manifest, dict) and manifest.get("input_format") == "whole-code"
