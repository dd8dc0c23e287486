"""Standard streams that survive a closed pipe, as when `head` exits or Ctrl-C ends `tee` first.

This module has no slow imports.
"""

import contextlib
import io
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TextIO

from torchtitan_diloco.errors import Finding


class BestEffortStream:
    """Text stream wrapper that never raises OSError and drops all output after the first failure.

    Other attributes are delegated to the wrapped stream.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._lost = False

    def write(self, text: str) -> int:
        if not self._lost:
            self._attempt(lambda: self._stream.write(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def flush(self) -> None:
        if not self._lost:
            self._attempt(self._stream.flush)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def _attempt(self, act: Callable[[], object]) -> None:
        try:
            act()
        except BlockingIOError:
            pass  # slow reader: drop only this write
        except OSError:
            self._lost = True
            # Buffered output would fail again in the flush at exit.
            to_nowhere(self._stream)


def print_findings(findings: Iterable[Finding]) -> None:
    """Print findings to stderr, because stdout may carry a job script or a table."""
    for finding in findings:
        print(finding.line, file=sys.stderr)


def escape_unencodable_output() -> None:
    """Print characters that the locale cannot encode as escapes, as stderr does."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")


def to_nowhere(stream: TextIO) -> None:
    """Redirect the stream's file descriptor, if any, to the null device."""
    with contextlib.suppress(OSError):
        descriptor = stream.fileno()
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, descriptor)
        os.close(nowhere)


@contextlib.contextmanager
def best_effort_output() -> Iterator[None]:
    """Ignore closed stdout and stderr pipes within this context.

    The streams are replaced globally because rich exits with code 1 on a broken pipe.
    """
    before = sys.stdout, sys.stderr
    # A stream that was closed from the start (`>&-`) is None, and print takes that.
    inside = [BestEffortStream(stream) if stream is not None else None for stream in before]
    sys.stdout, sys.stderr = inside  # type: ignore[assignment]
    try:
        yield
    finally:
        for stream in inside:
            if stream is not None:
                stream.flush()
        sys.stdout, sys.stderr = before
