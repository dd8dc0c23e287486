"""Write the ``[[data.sources]]`` of a cluster run, from which each site makes its corpora.

In the paths that the user gives, ``~`` and variables such as $SCRATCH have the sites' values.
"""

import glob
import os
from pathlib import PurePosixPath
from typing import Any

from torchtitan_diloco.config.hub_files import FORM, SCHEME, HubFiles
from torchtitan_diloco.config.parsing.expansion import Undefined, UnsupportedSyntax, escape, expand
from torchtitan_diloco.config.schema.diloco import InputFormat
from torchtitan_diloco.data.divided.index import EVERYTHING
from torchtitan_diloco.data.site.listing import pinned
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.init.draft import Draft, Inputs, Text
from torchtitan_diloco.workflows.init.text import corpus_names, format_of

PUBLIC_TEXT = "hf://datasets/HuggingFaceFW/fineweb-edu@87f09149ef4734204d70ed1d046ddc9ca3f2b8f9/sample/10BT/00[0-4]_00000.parquet"
"""Five of the 14 files of a sample with 10B tokens, which cover the recipe's budget."""
PUBLIC_TOKENS = 3.5e9
_FILE_SUFFIXES = (".txt", ".md", ".json", ".jsonl", ".csv", ".tsv", ".parquet", ".arrow", ".gz", ".zst")


def add_sources(draft: Draft, inputs: Inputs) -> None:
    """Set the sources, once the token budget is known. Raises UserError."""
    texts = inputs.texts()
    if not (texts or inputs.model or draft.get("training.tokens") > PUBLIC_TOKENS):
        texts = [Text(PUBLIC_TEXT, "text", None)]
    tables: list[dict[str, Any]] = [{"path": f"data/corpus-{name}"} for name in corpus_names(draft, texts)]
    for table, text in zip(tables, texts, strict=False):
        table |= _input_settings(text, inputs.format) | text.settings()
    if not texts:
        draft.remarks.append(
            "Corpus: give --text, or set prepare_from in the file, or copy a corpus to its path."
        )
    draft.put("data.sources", tables)


def _input_settings(text: Text, form: InputFormat | None) -> dict[str, Any]:
    if text.given.startswith(SCHEME):
        files = HubFiles.parse(text.given)
        if files is None:
            raise UserError(
                f"--text: {text.given} does not have the form {FORM}, in which @COMMIT is optional"
            )
        settings = {"prepare_from": escape(str(pinned(files, "--text")))}
    else:
        settings = {"prepare_from": written_path(text.given)}
        local = local_path(text.given)
        if form is None and (os.path.exists(local) or any(glob.iglob(local, recursive=True))):
            form = format_of(local, text.key)
    return settings | ({"format": form} if form else {})


def mark_divided(draft: Draft) -> None:
    """Divide all sources but those of a single file, with a provisional share. Raises UserError if none is left."""
    divided = [
        source for source in draft.get("data.sources") if not _is_one_file(source.get("prepare_from", ""))
    ]
    if not divided:
        raise UserError(
            "--shares: a corpus is divided by its files, and each --text is only one; leave out --shares"
        )
    for source in divided:
        source["divided"] = True
    draft.put("data.share", EVERYTHING)


def _is_one_file(text: str) -> bool:
    """The text may be only at the sites, so its name must tell."""
    is_named_as_file = PurePosixPath(text).suffix in _FILE_SUFFIXES and not glob.has_magic(text)
    return is_named_as_file or text.startswith("bundled:")


def written_path(given: str) -> str:
    """Return the path as a run's file holds it.

    It stays literal if it exists here under that very name, or if a shell would do more than expand it.
    """
    try:
        expand(given)
    except UnsupportedSyntax:
        return escape(given)
    except Undefined:
        pass  # the sites may define it
    return escape(given) if os.path.exists(given) else given


def local_path(given: str) -> str:
    """Return what the path means on this machine; "" if it needs a variable or a user that is unknown here."""
    try:
        return expand(written_path(given))
    except Undefined:
        return ""
