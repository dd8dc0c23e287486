"""The two ways a command ends that are not success and not a defect, and what lies behind an error."""

import errno
import re
from collections.abc import Iterator
from pathlib import Path

FAILED_WRITE = re.compile(r"PytorchStreamWriter failed writing|file write failed|unexpected pos \d+ vs \d+")
"""How torch's writer of zip files says that a write failed, without the reason (2.14.1). The last is said when it is closed
after a refused write, whose own error is lost where ranks tell each other."""
NO_ROOM = (errno.ENOSPC, errno.EDQUOT)
FULL = (*NO_ROOM, errno.EFBIG)

EXIT_DONE, EXIT_FAILED, EXIT_USAGE, EXIT_RESUMABLE, EXIT_INTERRUPTED = 0, 1, 2, 75, 130


class UserError(Exception):
    """Wrong usage or configuration: the message names the setting and the remedy; commands print it and exit 2."""


class Unanswered(UserError):
    """What the run needs does not answer: its address is wrong, or the next start of the island will find it there."""


class Absent(UserError):
    """A file or folder is not there: its path is wrong, or its file system is not mounted, and another start may find it."""


class Resumable(Exception):
    """Stopped early with durable state (walltime, drain); commands exit 75."""


def unwritable(path: Path, error: OSError, setting: str = "job.dump_folder") -> UserError:
    """The one sentence for a folder of a run, an island or a hub that cannot be written."""
    if error.errno in FULL:
        why, remedy = "the disk is full", f"free some space or set {setting} to a writable folder"
    else:
        why, remedy = (
            (error.strerror or str(error)).lower(),
            f"make it writable, or set {setting} to another folder",
        )
    return UserError(f"{setting}: cannot write {path}: {why}; {remedy}")


def refused_by_disk(error: BaseException) -> OSError | None:
    """The refusal of a file system that lies behind an error, if one does."""
    for cause in causes(error):
        if isinstance(cause, OSError) and not isinstance(cause, ConnectionError | TimeoutError):
            return cause
        if FAILED_WRITE.search(str(cause)):
            return OSError(errno.ENOSPC, "No space left on device")
    return None


def may_pass(error: BaseException) -> bool:
    """Whether a file, a file system or a network lies behind it, which another start may find in order."""
    return any(isinstance(cause, Absent | OSError) for cause in causes(error))


def causes(error: BaseException) -> Iterator[BaseException]:
    """The error, what it came from, and what happened on the ranks where it stands for several (``CheckpointException``)."""
    seen: set[int] = set()
    ahead: list[BaseException] = [error]
    while ahead:
        cause = ahead.pop()
        if id(cause) in seen:
            continue
        seen.add(id(cause))
        yield cause
        failures = getattr(cause, "failures", {})
        ahead += (
            [f[0] for f in failures.values() if isinstance(f, tuple)] if isinstance(failures, dict) else []
        )
        ahead += [e for e in (cause.__cause__, cause.__context__) if e is not None]
