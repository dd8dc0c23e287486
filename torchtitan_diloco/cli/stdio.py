"""Standard streams that wrap long lines on a terminal, and survive a closed pipe.

A pipe closes when `head` exits, or when Ctrl-C ends `tee` first. This module has no slow imports.
"""

import atexit
import io
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from typing import Any, TextIO

from torchtitan_diloco.errors import Finding

_ESCAPE = r"\x1b\[[0-9;?]*[A-Za-z]"
_PROGRAMS = (
    "torchtitan-diloco|torchrun|bash|cd|nohup|systemctl|loginctl|kill|ssh|scp|rsync|sbatch|srun|pip|python3?"
)
_WORD = re.compile(
    rf"""(?P<gap>\ *)(?P<word>
        (?:^|(?<=[: ]\ ))(?:(?:{_PROGRAMS})\ (?!\ )|(?:export\ )?[A-Z_]+=).*  # a command, to the end of its line
      | (?:
            `[^`]*` | "[^"]*" | (?<!\w)'[^']*'  # quoted text
          | \ =\                                # key = value
          | /[\w.-]+(?:\ [\w.-]+)(?=/)          # a folder with a space in its name
          | [^ ]
        )+
    )""",
    re.VERBOSE,
)
_VERBATIM = re.compile(r" *(--\w+\.|[\w.\[\]]+ += |[{\"#/]|\*/\d)")
"""The start of a line of overrides, TOML, JSON, a crontab or a script, or of a line that begins with a path."""


def print_findings(findings: Iterable[Finding]) -> None:
    """Print findings to stderr, because stdout may carry a job script or a table."""
    for finding in findings:
        print(finding.line, file=sys.stderr)


def warn(warning: object) -> None:
    print(f"warning: {warning}", file=sys.stderr)


def escape_unencodable_output() -> None:
    """Print characters that the locale cannot encode as escapes, as stderr does."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")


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


def to_nowhere(stream: TextIO) -> None:
    """Redirect the stream's file descriptor, if any, to the null device."""
    with suppress(OSError):  # a stream in memory has no descriptor
        descriptor = stream.fileno()
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, descriptor)
        os.close(nowhere)


def hide_leak_report() -> None:
    """Discard what Triton prints while Python shuts down.

    After an import of TorchTitan 0.5, that is some sixty lines about leaked objects, which would bury a command's result.
    Exit handlers run in reverse order, so those that a command registers can still print.
    """

    def hide() -> None:
        if "triton" in sys.modules and sys.stderr is not None:
            to_nowhere(sys.stderr)

    atexit.register(hide)


@contextmanager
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


def wrap(text: str, width: int) -> str:
    """Break the lines of ``text`` that exceed ``width`` columns between words, and indent their continuations.

    Commands, paths and TOML are never broken: the terminal folds a long one, and it is still copied as one line.
    """
    return "\n".join(_wrap_line(line, width) for line in text.split("\n"))


def _wrap_line(line: str, width: int) -> str:
    plain = _without_colours(line)
    if len(plain.rpartition("\r")[2]) <= width or _VERBATIM.match(plain):
        return line
    # A description continues in its own column.
    first_column = re.match(r" *\S+  +", plain)
    indent = len(plain) - len(plain.lstrip(" ")) + 2
    if first_column and first_column.end() <= width // 2:
        indent = first_column.end()
    lines = [""]
    for match in _WORD.finditer(line):
        is_begun = _without_colours(lines[-1]).strip()
        if is_begun and len(_without_colours(lines[-1] + match[0])) > width:
            lines.append(" " * indent + match["word"])
        else:
            lines[-1] += match[0]
    return "\n".join(lines)


def _without_colours(text: str) -> str:
    return re.sub(_ESCAPE, "", text)


class WrappingStream:
    """Text stream wrapper that applies `wrap`. Other attributes are delegated to the wrapped stream."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        try:
            width = os.get_terminal_size(self._stream.fileno()).columns
        except OSError:  # the command has detached from its terminal
            return self._stream.write(text)
        # rich lays out its tables for COLUMNS, and for 80 if the terminal reports no width.
        columns = os.environ.get("COLUMNS", "")
        if columns.isdecimal():
            width = int(columns)
        self._stream.write(wrap(text, width or 80))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def wrapped_output(*, stdout: bool) -> Iterator[None]:
    """Wrap stderr and, if asked, stdout within this context, as far as they are terminals.

    Pipes and files get each line whole, because scripts read them.
    """
    with ExitStack() as stack:
        if stdout and sys.stdout is not None and sys.stdout.isatty():
            stack.enter_context(redirect_stdout(WrappingStream(sys.stdout)))
        if sys.stderr is not None and sys.stderr.isatty():
            stack.enter_context(redirect_stderr(WrappingStream(sys.stderr)))
        yield
