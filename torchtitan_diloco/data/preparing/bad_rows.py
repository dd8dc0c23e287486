"""Skip and list a limited number of malformed rows."""

from collections.abc import Callable
from pathlib import Path

from torchtitan_diloco.errors import UserError


class TooManyBadRows(UserError):
    """The input has more malformed rows than ``--max-bad-rows``."""


class BadRows:
    """Counts the malformed rows of all files of a corpus. ``report`` receives one message for each."""

    def __init__(self, setting: str, limit: int = 0, report: Callable[[str], None] = lambda _: None) -> None:
        self._setting, self.limit, self._report = setting, limit, report
        self.count = 0

    def add(self, path: Path, line: int, problem: str) -> None:
        """Record a row by its line, or its number in a table. Raises TooManyBadRows."""
        self.count += 1
        if self.count <= self.limit:
            self._report(f"skipped {path}:{line}: {problem}")
            return
        remedy = (
            f"More than {self.limit} row(s) are malformed; correct them or raise --max-bad-rows"
            if self.limit
            else "To skip such rows, run `data prepare` with --max-bad-rows N"
        )
        raise TooManyBadRows(f"{self._setting}: {path}:{line}: {problem}. {remedy}")
