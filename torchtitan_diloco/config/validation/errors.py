"""Collect configuration errors and report them together."""

import re
import unicodedata
from dataclasses import dataclass, field, replace

from torchtitan_diloco.errors import UserError

CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")
_SECRETS = re.compile(r"""(://)[^\s"']*@|(?<![^\s"'(\[,])[^\s"':/@]+:[^\s"'/@]+@""")
COMMAND_LINE = "command line"
DEFAULT = "default"
DEFAULT_OF_RUN = "default that the run began with"
DEFAULT_OF_EDITION = "default of edition 1"
DEFAULTS = (DEFAULT, DEFAULT_OF_RUN, DEFAULT_OF_EDITION)
"""The origins of the values that nobody has set."""
MAX_PROBLEMS = 50

Broken = tuple[tuple[str, ...], str]
"""A violated rule: its keys, with the one to blame first, and the message."""


def without_secrets(text: str) -> str:
    """Redact the user and password of each URL, because error messages are logged."""
    return _SECRETS.sub(lambda match: f"{match[1] or ''}...@", text)


def _character_hint(character: str) -> str:
    """Name the character at a syntax error if an editor hides it or shows it like an ASCII one."""
    if character == "\r":
        return "; lines end with a carriage return alone, save the file with LF line endings"
    if character.isascii():
        return ""
    name = unicodedata.name(character, "unnamed").lower()
    return f"; found U+{ord(character):04X} ({name}), retype it in ASCII"


class ConfigError(UserError):
    """The configuration is unusable; ``problems`` holds one line each and the message is all of them."""

    def __init__(self, problems: list[str]) -> None:
        super().__init__("\n".join(problems))
        self.problems = problems

    def __reduce__(self) -> tuple[type, tuple[list[str]]]:
        return type(self), (self.problems,)


@dataclass(frozen=True, slots=True)
class _Problem:
    where: int | str | None
    key: str
    message: str

    def order(self) -> tuple[bool, int]:
        return self.where == COMMAND_LINE, self.where if isinstance(self.where, int) else 0

    def line(self, file: str) -> str:
        """Return one line, whatever the file holds."""
        place = f"{file}:{self.where}" if isinstance(self.where, int) else file
        parts = (
            COMMAND_LINE if self.where == COMMAND_LINE else place,
            self.key,
            without_secrets(self.message),
        )
        return CONTROL.sub(lambda match: repr(match[0])[1:-1], ": ".join(filter(None, parts)))


@dataclass(slots=True)
class Problems:
    """Collects problems of one file and the command line."""

    file: str
    found: list[_Problem] = field(default_factory=list)

    def add(self, where: int | str | None, key: str, message: str) -> None:
        """``where``: a line number, `COMMAND_LINE`, or None for the file as a whole.

        Raises ConfigError beyond `MAX_PROBLEMS`, since finding a suggestion for each unknown key is slow.
        """
        if len(self.found) >= MAX_PROBLEMS:
            raise ConfigError([*self._lines(), f"{self.file}: stopped after {MAX_PROBLEMS} errors"])
        self.found.append(_Problem(where, key, message))

    def reword(self, key: str, old: str, new: str) -> None:
        """Replace the message ``old`` of a key, wherever the key was written."""
        self.found = [
            replace(each, message=new) if each.key.endswith(key) and each.message == old else each
            for each in self.found
        ]

    def add_syntax_error(self, text: str, error: Exception) -> None:
        """Record a TOML syntax error with its line number."""
        at = re.search(r" \(at (?:line (\d+), column (\d+)|end of document)\)$", str(error))
        line = int(at[1]) if at and at[1] else text.count("\n") + 1 if at else None
        column = f" (column {at[2]})" if at and at[2] else ""
        what = str(error)[: at.start()] if at else str(error)
        written = text.split("\n")[int(at[1]) - 1] if at and at[1] else ""
        hint = _character_hint(written[int(at[2]) - 1 :][:1]) if at and at[1] else ""
        if count := re.search(r"tokens\s*=\s*([0-9.]+ ?[KMBT])\b", written, re.IGNORECASE):
            hint = f'; write "{count[1]}" in quotes'
        elif share := re.search(r"=\s*([0-9.]+ ?%)", written):
            hint = f'; write "{share[1]}" in quotes'
        self.add(line, "", f"is not valid TOML: {what}{column}{hint}")

    def raise_if_any(self) -> None:
        """Raise `ConfigError` with the problems in the order of the file's lines, then those of the command line."""
        if self.found:
            raise ConfigError(self._lines())

    def _lines(self) -> list[str]:
        return list(dict.fromkeys(each.line(self.file) for each in sorted(self.found, key=_Problem.order)))
