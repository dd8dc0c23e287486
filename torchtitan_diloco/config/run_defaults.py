"""The defaults that a run began with, in the form in which islands and hubs pass them on."""

import hashlib
from enum import IntEnum
from typing import Any

import msgspec


class DefaultsSource(IntEnum):
    """Where an island has its defaults from. A higher source takes precedence."""

    RELEASE = 0
    """The installed release, because nothing at the island's site shows that the run has begun."""
    ORIGIN = 1
    """In part the checkpoint that the run branches from."""
    RUN = 2
    """The run itself, which has begun."""


class RunDefaults(msgspec.Struct, frozen=True):
    """The defaults that a run began with: the value that each kept key has if the file does not set it.

    Islands and hubs pass these on, but never compare them.

    Attributes:
        values: Dotted key -> JSON value. Empty if the trainer was not configured from a TOML file.
        knows_spool: Whether the values were chosen for a spool, which the files of other sites may not show.
    """

    values: dict[str, Any] = msgspec.field(default_factory=dict)
    source: DefaultsSource = DefaultsSource.RELEASE
    knows_spool: bool = False

    @property
    def precedence(self) -> tuple[DefaultsSource, bool]:
        """Of two islands with different values, the one with the lower precedence yields."""
        return self.source, self.knows_spool

    def as_begun(self) -> "RunDefaults":
        """Return these defaults as those of a run that has begun with them."""
        return RunDefaults(self.values, DefaultsSource.RUN)

    def to_dict(self) -> dict[str, Any]:
        """Return JSON data. TorchTitan calls this to print or save the trainer's configuration."""
        return {"values": self.values, "source": self.source.name}

    def abridged(self) -> "RunDefaults":
        """Return a short form for frequent messages, on which ``yields_to`` gives the same results."""
        digest = hashlib.sha256(msgspec.json.encode(self.values, order="sorted")).hexdigest()[:16]
        return RunDefaults({"digest": digest} if self.values else {}, self.source, self.knows_spool)

    def yields_to(self, other: "RunDefaults") -> bool:
        """Return whether an island must read its file again with the ``other`` defaults, before it joins."""
        are_known = bool(self.values and other.values)
        return are_known and self.precedence < other.precedence and self.values != other.values
