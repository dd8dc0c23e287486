"""Reach the attributes of nested objects by dotted paths."""

from operator import attrgetter
from typing import Any


def alias(path: str) -> Any:
    """Return a writable property for the attribute at a dotted path."""
    # A dataclass with slots inspects the code of its properties, so the getter must be a plain function.
    return property(lambda self: attrgetter(path)(self), lambda self, value: assign(self, path, value))


def assign(root: Any, path: str, value: Any) -> None:
    """Set the attribute at a dotted path."""
    owner, _, name = path.rpartition(".")
    setattr(attrgetter(owner)(root) if owner else root, name, value)
