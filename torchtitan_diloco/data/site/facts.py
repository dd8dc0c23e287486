"""Describe a site's corpora, so that the refusal of an island can name the one that differs, and how."""

from contextlib import suppress
from typing import Any

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.consistency import corpus_agreement
from torchtitan_diloco.data.divided.index import is_divided, load_division, typical_part
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.reading.held_out import run_name
from torchtitan_diloco.data.reading.samples import Identities, held_out_placement, is_optional
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.spec import CORPUS_FACTS, OPTIONAL, RUN_NAME, CorpusFacts


def described_corpora(config: RunConfig, identities: Identities) -> dict[str, Any]:
    """Return the `corpus_agreement` with the facts of each source. Raises KeyError if a source has no identity."""
    seen = {path: identities[path] for path in config.data.paths if identities[path]["digest"]}
    settings = corpus_agreement(config, (identity["digest"] for identity in seen.values()))
    if config.data.shared:
        settings[CORPUS_FACTS] = {
            identity["digest"]: {
                **_facts(path, identity["sequences"]),
                RUN_NAME: run_name(identity, config.data.held_out, held_out_placement(config)),
                OPTIONAL: is_optional(identities, path),
            }
            for path, identity in seen.items()
        }
    return settings


def _facts(path: str, sequences: int) -> CorpusFacts:
    facts: dict[str, object] = {"path": path}
    with suppress(UserError):  # token files have no manifest, and the files of a retired source may be gone
        if is_divided(path):
            division = load_division(path)
            facts["files"] = len(division.files)
            facts["index"] = division.digest[:12]
        manifest = load_manifest(typical_part(path))
        facts.setdefault("files", len(manifest.sources))
        facts["input bytes"] = sum(record.bytes for record in manifest.sources)
        facts["tokenizer"] = manifest.tokenizer.sha256[:12]
        facts["bos"] = "absent" if manifest.tokenizer.bos_id is None else "added"
        facts["text_key"] = manifest.text_key
        facts["format"] = manifest.input_format
    return facts | {"sequences": sequences}
