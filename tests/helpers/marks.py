"""Marks of the run "run", as its islands spell them and as release 1.0.0 did."""

from msgspec.structs import replace

from tests.helpers.access import KEY
from torchtitan_diloco.net.mark_ids import encode_marks, marks_of_run, name_digest, spell
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.net.tokens import RunKey

NAME = name_digest("run")


def signed(*marks: Mark, key: RunKey = KEY) -> str:
    return ":".join(spell(NAME, mark, key) for mark in marks)


def unsigned(*marks: Mark) -> str:
    return f"mark_{NAME}_{encode_marks(marks)}"


def believed(*replicas: str, key: RunKey = KEY) -> list[Mark]:
    """Return the marks that an island reads in these replica ids, without their tags."""
    return [replace(mark, tag="") for mark in marks_of_run(replicas, "run", key)]
