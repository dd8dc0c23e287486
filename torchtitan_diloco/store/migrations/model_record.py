"""The settings in a model record of format 1."""

import re
from collections.abc import Mapping
from typing import Any

_FIRST_SEQUENCE = re.compile(r"island (\d+) begins with the sequence (\w+) at data\.loader_ranks = (\d+)")


def migrate_record_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    settings = dict(stored)
    if sentence := settings.get("first_sequence"):
        settings["first_sequence"] = first_sequence_of(sentence)
    return settings


def first_sequence_of(sentence: str) -> dict[str, Any] | None:
    """Return the ``FirstSequence`` that a sentence describes, if it describes one."""
    found = _FIRST_SEQUENCE.fullmatch(sentence)
    return {"island": int(found[1]), "digest": found[2], "loader_ranks": int(found[3])} if found else None
