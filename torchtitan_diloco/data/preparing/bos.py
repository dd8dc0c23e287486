"""Choose the BOS rule for `data prepare` without ``--bos``, so that repeating an earlier command gives the earlier corpus."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.config.schema.diloco import Bos
from torchtitan_diloco.data.divided.index import PARTS, is_divided, part_folder
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.preparing.prepare import began_with_bos
from torchtitan_diloco.data.stamp import had_bos
from torchtitan_diloco.data.tokens.reader import vocabulary_of
from torchtitan_diloco.errors import UserError


def default_bos(output: Path, tokenizer: str, report: Callable[[str], None]) -> Bos:
    """Return "auto", unless the corpus's other parts, its unfinished work or a purged one at its path had the BOS token."""
    folders = [part_folder(output, number) for number in range(PARTS)] if is_divided(output) else [output]
    for folder in folders:
        with suppress(UserError):  # it has yet to be made
            has_bos = load_manifest(folder).tokenizer.bos_id is not None
            return "always" if has_bos and folder != output else "auto"
    vocabulary = vocabulary_of(tokenizer)
    if vocabulary.adds_bos or vocabulary.bos_id is None:  # both rules give the same corpus
        return "auto"
    if not any(began_with_bos(folder) or had_bos(folder, vocabulary.sha256) for folder in folders):
        return "auto"
    report(
        f"note: using --bos always, as for the earlier corpus at {output}; for a new run, give --bos tokenizer"
    )
    return "always"
