"""Spell a mark as a replica id, and find the marks among a Lighthouse's ids. ``net.marks`` explains what they are.

An id is ``KIND_NAME_CONTENT:SIGNATURE``, where the content is a JSON list of rows in Base64. Anybody can send a heartbeat,
or repeat one. So each mark is signed with the run's token, and marks are ordered by the time that they state.
"""

import base64
import hashlib
import re
from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from torchtitan_diloco.net.lighthouse_page import replica_ids
from torchtitan_diloco.net.marks import Mark, current
from torchtitan_diloco.net.signatures import is_signed, public_key, sign
from torchtitan_diloco.net.tokens import RunKey

FIELDS = (
    "island", "began", "replaces", "standing", "term", "holders", "length", "since", "ended", "place", "amendments",
    "tokens", "has_left", "sent", "takeovers", "budgets", "is_ending", "tag", "has_no_data", "rollbacks", "fallback",
    "left_for", "stages",
)  # fmt: skip
"""The fields of a `Mark` in a row. Lighthouses store the rows, so this order must never change, and a new field goes last."""

Kind = Literal["mark", "progress"]
_SPELLED = re.compile(r"((mark|progress)_([0-9a-f]{16})_([\w=-]+))(?::([\w=-]+))?", re.ASCII)


def name_digest(run_id: str) -> str:
    return hashlib.sha256(run_id.encode()).hexdigest()[:16]


def encode_marks(marks: Iterable[Mark]) -> str:
    rows = [[getattr(mark, name) for name in FIELDS] for mark in marks]
    return base64.urlsafe_b64encode(msgspec.json.encode(rows)).decode()


def decode_marks(content: str) -> list[Mark]:
    """Raises ValueError or RecursionError. A row of another release may be shorter or longer than `FIELDS`."""
    rows = msgspec.json.decode(base64.urlsafe_b64decode(content), type=list[list[msgspec.Raw]])
    named = [dict(zip(FIELDS, row, strict=False)) for row in rows]
    return msgspec.json.decode(msgspec.json.encode(named), type=list[Mark])


class Spelled(NamedTuple):
    """A mark, with the digest of its run's name and the text that spells it."""

    name: str
    mark: Mark
    text: str
    is_signed: bool


def spell(name: str, mark: Mark, key: RunKey, kind: Kind = "mark") -> str:
    """Return the replica id for a mark. ``name`` is the result of ``name_digest``. Ids may be joined with colons."""
    text = f"{kind}_{name}_{encode_marks([replace(mark, tag=public_key(key))])}"
    return f"{text}:{sign(key, text)}"


def spelled_in(text: str, kind: Kind = "mark") -> Iterator[Spelled]:
    """Yield whatever looks like a mark in ``text``, unless its signature is wrong. Unsigned ones prove nothing."""
    for found in _SPELLED.finditer(text):
        signed_text, found_kind, name, content, signature = found.groups()
        try:
            marks = decode_marks(content)
        except (ValueError, RecursionError):  # anybody can send a heartbeat
            continue
        if found_kind != kind:
            continue
        if not signature:
            yield from (Spelled(name, mark, found[0], is_signed=False) for mark in marks)
        elif len(marks) == 1 and is_signed(marks[0].tag, signed_text, signature):
            yield Spelled(name, marks[0], found[0], is_signed=True)


def signed_in(text: str, kind: Kind = "mark") -> list[Spelled]:
    """Return the signed marks in ``text`` that are ``current``, oldest first.

    The marks of one run and token never displace those of another.
    """
    signed = sorted(
        (each for each in spelled_in(text, kind) if each.is_signed), key=lambda each: each.mark.sent
    )
    groups: dict[tuple[str, str], list[Mark]] = {}
    for each in signed:
        groups.setdefault((each.name, each.mark.tag), []).append(each.mark)
    kept = {id(mark) for marks in groups.values() for mark in current(marks)}
    return [each for each in signed if id(each.mark) in kept]


def marks_of_run(replicas: Iterable[str], run_id: str, key: RunKey, kind: Kind = "mark") -> list[Mark]:
    """Return the marks that holders of a run's token have left among a Lighthouse's replica ids, oldest first."""
    wanted = name_digest(run_id), public_key(key)
    return [each.mark for each in signed_in(" ".join(replicas), kind) if (each.name, each.mark.tag) == wanted]


def unproven_marks(replicas: Iterable[str], run_id: str, key: RunKey) -> list[Mark]:
    """Return the other marks of a run's name: those of other tokens, and unsigned ones. They must not change the run."""
    name = name_digest(run_id)
    own = public_key(key)
    text = " ".join(replicas)
    others = [each for each in signed_in(text) if each.mark.tag != own]
    unsigned = [each for each in spelled_in(text) if not each.is_signed]
    return [each.mark for each in others + unsigned if each.name == name]


def marks_to_show(replicas: Iterable[str], run_id: str, key: RunKey | None) -> list[Mark]:
    """Return a run's marks for a machine that need not have its token. They must not change the run."""
    replicas = list(replicas)
    if key and (own := marks_of_run(replicas, run_id, key)):
        return own
    marks = [each.mark for each in signed_in(" ".join(replicas)) if each.name == name_digest(run_id)]
    # An island with another token is refused before it gets a model.
    holders = [mark for mark in marks if not mark.is_empty]
    return [mark for mark in marks if mark.tag == holders[-1].tag] if holders else current(marks)


def progress_mark(run_id: str, island: int, progress: int, sent: float, key: RunKey) -> str:
    return spell(name_digest(run_id), Mark(island, standing=progress, sent=sent), key, "progress")


def read_progress(address: str, run_id: str, key: RunKey) -> dict[int, int]:
    """Return the latest progress of each island that has left a mark. Raises Resumable.

    It need not be the highest, because an island can go back to a checkpoint.
    """
    return {
        mark.island: mark.standing for mark in marks_of_run(replica_ids(address), run_id, key, "progress")
    }
