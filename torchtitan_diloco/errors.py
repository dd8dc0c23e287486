"""Findings, exceptions for user errors and resumable stops, and helpers for an error's causes."""

import errno
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal, Self

FAILED_WRITE = re.compile(r"PytorchStreamWriter failed writing|file write failed|unexpected pos \d+ vs \d+")
"""Messages of torch 2.14.1's zip writer for a failed write, which omit the cause.

The last one is raised on close after a failed write, whose original error is lost when ranks exchange exceptions.
"""
NO_ROOM = (errno.ENOSPC, errno.EDQUOT)
FULL = (*NO_ROOM, errno.EFBIG)

EXIT_DONE = 0
EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_RESUMABLE = 75
EXIT_INTERRUPTED = 130

Severity = Literal["error", "warning", "note"]
_LEADING_KEY = re.compile(r"[\[-]*(\w+(?:\[\d+\]|\.\w+)+)")


class Finding(str):
    """One result of a check. As a string it reads "message; remedy", so it can also be an exception's message.

    Attributes:
        severity: "error" stops the command. "warning" means that work may be lost or that a setting is ignored.
            "note" is advice.
        key: The dotted setting, by default the one that begins the message; "" if no setting is at fault.
        message: What is wrong.
        remedy: What to do; "" if the message says all.
    """

    severity: Severity
    key: str
    message: str
    remedy: str

    def __new__(
        cls, message: str, remedy: str = "", *, severity: Severity = "warning", key: str = ""
    ) -> Self:
        self = super().__new__(cls, f"{message}; {remedy}" if remedy else message)
        leading = _LEADING_KEY.match(message)
        self.severity = severity
        self.key = key or (leading[1] if leading else "")
        self.message = message
        self.remedy = remedy
        return self

    @classmethod
    def of(cls, source: str | Exception, default: Severity = "warning") -> "Finding":
        """Return the finding that a message or an exception carries. Plain text gets the ``default`` severity."""
        text = source.args[0] if isinstance(source, Exception) and source.args else source
        return text if isinstance(text, Finding) else cls(str(source), severity=default)

    def with_severity(self, severity: Severity) -> "Finding":
        return Finding(self.message, self.remedy, severity=severity, key=self.key)

    def within(self, subject: str) -> "Finding":
        """Return this finding with "subject: " before its message."""
        return Finding(f"{subject}: {self.message}", self.remedy, severity=self.severity)

    @property
    def line(self) -> str:
        """The finding as commands print it."""
        return f"{self.severity}: {self}"


class UserError(Exception):
    """Wrong usage or configuration: the message names the setting and the remedy; commands print it and exit 2."""


class Unanswered(UserError):
    """A required service does not respond: its address is wrong, or it is temporarily down."""


class Damaged(UserError):
    """A stored file is unusable. ``problem`` names the file and the fault, without a setting or a remedy."""

    problem = ""


class Absent(UserError):
    """A file or folder is missing: its path is wrong, or its file system is temporarily unmounted."""


class Rejected(UserError):
    """The guard has rejected too many of this island's deltas. The other islands can continue."""


class NotLearning(Rejected):
    """The island's inner steps do not train its model. It leaves the run as a rejected island does."""


class JobTooShort(UserError):
    """The job has no time for a step. A longer one may follow."""


class HubRefusal(UserError):
    """The hub rejects this island, or the island distrusts the hub. The settings of either one may be wrong."""


class OtherRelease(Unanswered):
    """The hub or a peer has another protocol number. A job keeps its chain, because an upgrade ends that."""


class WrongToken(Unanswered):
    """This machine lacks the run's token. A job keeps its chain, because a copy of the token ends that."""


class OtherDefaults(UserError):
    """The run began with other defaults. The island reads its file again with them, and joins once more.

    Attributes:
        defaults: The run's ``config.run_defaults.RunDefaults``.
    """

    def __init__(self, defaults: Any) -> None:
        super().__init__(defaults)  # so that the error survives pickling between ranks
        self.defaults = defaults

    def __str__(self) -> str:
        return "the run began with other defaults than this island has; load the island's file with those"


class RunRepeated(UserError):
    """The island's checkpoints belong to an earlier run, which has been started again under its name."""


class Resumable(Exception):
    """Stopped early with durable state (walltime, drain); commands exit 75."""


class HubUnavailable(Resumable):
    """The hub has been down or unreachable, or has rejected a member, for as long as the island may wait."""


class RunEnded(Resumable):
    """The run has ended without this island, and nothing holds its final state any more."""


class Replaced(Resumable):
    """Another hub has taken over this hub's folder."""


def os_reason(error: OSError) -> str:
    """Return the system's message without the number and the path, or else the error's own text."""
    return error.strerror or str(error)


def unwritable(path: Path, error: OSError, setting: str = "job.dump_folder") -> UserError:
    """Build the error for an unwritable run, island or hub folder."""
    if error.errno in FULL:
        why = "the disk is full"
        remedy = f"free some space or set {setting} to a writable folder"
    else:
        why = os_reason(error).lower()
        remedy = f"make it writable, or set {setting} to another folder"
    return UserError(f"{setting}: cannot write {path}: {why}; {remedy}")


@contextmanager
def writing_to(path: Path, setting: str = "job.dump_folder") -> Iterator[None]:
    """Turn an OSError into `unwritable`."""
    try:
        yield
    except OSError as error:
        raise unwritable(path, error, setting) from None


def refused_by_disk(error: BaseException) -> OSError | None:
    """Return the file system error among the causes of an error, if any."""
    for cause in causes(error):
        if isinstance(cause, OSError) and not isinstance(cause, ConnectionError | TimeoutError):
            return cause
        if FAILED_WRITE.search(str(cause)):
            return OSError(errno.ENOSPC, "No space left on device")
    return None


def may_pass(error: BaseException) -> bool:
    """Return whether the error comes from a file system or network, so that a restart may succeed."""
    return any(isinstance(cause, Absent | OSError) for cause in causes(error))


def error_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the error, then the one that it was raised from, and so on."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def causes(error: BaseException) -> Iterator[BaseException]:
    """Iterate over the error, its causes and the per-rank errors of a ``CheckpointException``."""
    seen: set[int] = set()
    ahead: list[BaseException] = [error]
    while ahead:
        cause = ahead.pop()
        if id(cause) in seen:
            continue
        seen.add(id(cause))
        yield cause
        failures = getattr(cause, "failures", {})
        if isinstance(failures, dict):
            ahead += [failure[0] for failure in failures.values() if isinstance(failure, tuple)]
        ahead += [e for e in (cause.__cause__, cause.__context__) if e is not None]


def drop_tracebacks[E: BaseException](error: E) -> E:
    """Remove the tracebacks of an expected error and of its causes, and return the error.

    An exception stored in a future or a local variable forms a reference cycle with its traceback. The cycle keeps the
    variables of every calling frame alive, including transfer buffers, and TorchTitan disables automatic garbage collection.
    """
    for cause in causes(error):
        cause.__traceback__ = None
    return error
