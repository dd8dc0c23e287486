"""The scripts of queued jobs, and how they differ from the one that `slurm submit` would submit now.

Slurm cannot change a job's script. So a job looks for a newer one in ``logs/JOB.next`` when it starts, renames that to
``logs/JOB.sbatch``, and runs it instead of its own. Two empty files tell a running job to spare the pending ones:
``logs/JOB.drained`` from `slurm drain`, and ``logs/JOB.extended`` if they have another length of the run.
"""

import re
import shlex
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.parsing.overrides import parse_overrides
from torchtitan_diloco.config.parsing.toml_text import changed_keys, flatten, written_values
from torchtitan_diloco.config.parsing.values import WrongValue, parse_text
from torchtitan_diloco.config.schema.fields import keys
from torchtitan_diloco.slurm import client
from torchtitan_diloco.store.folder import JobFile, LogPaths
from torchtitan_diloco.util.files import write_whole

TAKE_NEWER = (
    "# After an edit, `slurm submit` leaves a newer script here, so that this job keeps its place in the queue.",
    "newer=$folder/logs/$SLURM_JOB_ID",
    "if [[ ! $0 -ef $newer.sbatch ]]; then",
    '    [ ! -f "$newer.next" ] || mv -f -- "$newer.next" "$newer.sbatch"',
    '    [ ! -f "$newer.sbatch" ] || exec "$BASH" -- "$newer.sbatch"',
    "fi",
    "",
)
PRIVATE = 0o600
"""The mode of each copy of a script or of the run's file, because slurm.setup can hold secrets."""
DRAIN_REASON = "drained by its user\n"
"""The text of a drained island's stop file."""
COMMAND_LINE = "the settings on the command line"
UPDATABLE = {
    "--account": "Account",
    "--comment": "Comment",
    "--constraint": "Features",
    "--exclude": "ExcNodeList",
    "--mail-type": "MailType",
    "--mail-user": "MailUser",
    "--nice": "Nice",
    "--nodes": "NumNodes",
    "--partition": "Partition",
    "--qos": "QOS",
    "--reservation": "ReservationName",
    "--time": "TimeLimit",
    "--time-min": "TimeMin",
}
"""The options of sbatch that a user may change in a pending job, with their fields in `scontrol update`."""
_WHEN_ABSENT = {"--exclude": "=", "--nice": "=0", "--time-min": "=0"}
"""The values that undo an option. The others have defaults that only sbatch knows."""
_SHORT_FORMS = ("-A", "-C", "-x", "-N", "-p", "-q", "-t")
_PLAIN_VALUE = re.compile(r"""=[^\s'"#/\\]*""")
"""A value that sbatch takes as it is written."""
_RENDEZVOUS = ("transport.urls", "transport.dir", "lighthouse.address")
_OPTION = re.compile(r"^#SBATCH ([^=\s]+)(.*)", re.MULTILINE)
_OVERRIDES = re.compile(r"^settings=.*", re.MULTILINE)
_RUN_FILE = re.compile(r"""^cat >"\$config" <<'(\w+)'[^\n]*\n(.*?)\n\1$""", re.MULTILINE | re.DOTALL)


def latest_script(logs: Path, job: client.Queued) -> str:
    """Return the script of a job's latest start, or else the submitted one; "" if Slurm does not show that."""
    return read_text(LogPaths(logs).job_file(job.number, JobFile.SCRIPT)) or client.script_of(job)


def next_script(logs: Path, job: client.Queued) -> str:
    """Return the script that a job will run at its next start; "" if that is unknown."""
    return read_text(LogPaths(logs).job_file(job.number, JobFile.NEXT)) or latest_script(logs, job)


def can_take(old: str, new: str, but: Collection[str] = ()) -> bool:
    """Return whether a job with the ``old`` script can run the ``new`` one, if Slurm updates the options ``but``."""
    return "\n".join(TAKE_NEWER) in old and set(changed_keys(options(old), options(new))) <= set(but)


def updates(old: str, new: str) -> list[str] | None:
    """Return the ``FIELD=VALUE`` that give a pending job the options of the ``new`` script; None if there are none."""
    wanted = options(new)
    # A short option may override the long one that has changed.
    if not can_take(old, new, but=UPDATABLE) or any(name.startswith(_SHORT_FORMS) for name in wanted):
        return None
    changed = changed_keys(options(old), wanted)
    # The job would keep the default walltime of its old partition or QOS.
    if "--time" not in wanted and {"--partition", "--qos"}.intersection(changed):
        return None
    fields = []
    for name in changed:
        value = wanted.get(name, [_WHEN_ABSENT.get(name, "")])[-1]
        if not _PLAIN_VALUE.fullmatch(value):
            return None
        if name != "--nodes":
            fields.append(UPDATABLE[name] + value)
        elif (count := value[1:]).isdecimal():  # Slurm would otherwise keep the old maximum, tasks and CPUs
            fields += [f"NumNodes={count}-{count}", f"NumTasks={count}", f"NumCPUs={count}"]
        else:  # a number of tasks would pin a range to one size
            return None
    return fields


def joins_same_run(one: str, other: str) -> bool:
    """Return whether the islands of two scripts, submitted in different folders, use the same hub or Lighthouse."""
    places = _rendezvous(one)
    return any(places) and places == _rendezvous(other)


def has_same_command_line(one: str, other: str) -> bool:
    return _OVERRIDES.findall(one) == _OVERRIDES.findall(other)


def _rendezvous(script: str) -> list[Any]:
    """Return where a script's island meets the others, by the file, the island's table and the command line."""
    values = _settings(script)
    for table in values.get("islands", ()):
        if f"\nisland={table.get('id')}\n" in script:
            values.update(flatten(table))
    with suppress(ValueError, WrongValue, IndexError):
        words = shlex.split(_OVERRIDES.findall(script)[0].removeprefix("settings=(").removesuffix(")"))
        for given in parse_overrides(words):
            if given.key in (*_RENDEZVOUS, "semi_sync.method"):
                values[given.key] = parse_text(keys()[given.key], given.text)
    if values.get("semi_sync.method") == "none":
        return []
    if not str(values.get("transport.dir")).startswith(("/", "~", "$")):  # each folder has its own
        values.pop("transport.dir", None)
    return [values.get(key) or None for key in _RENDEZVOUS]


def spares_successors(logs: Path, job: client.Queued) -> bool:
    """Return whether a job was drained, and will leave alone the jobs that are queued behind it."""
    return LogPaths(logs).job_file(job.number, JobFile.DRAINED).exists()


def leave_newer(logs: Path, job: client.Queued, script: str) -> None:
    """Make a job run this script from its next start. Raises OSError."""
    file = LogPaths(logs).job_file(job.number, JobFile.NEXT)
    write_whole(file, [script.encode(errors="surrogateescape")], mode=PRIVATE)


def forget_others(logs: Path, jobs: Iterable[client.Queued]) -> None:
    """Remove the files above for jobs that have ended, because Slurm may give their ids to new jobs. Raises OSError."""
    queued = {str(job.number) for job in jobs}
    for file in logs.iterdir():
        if file.suffix[1:] in tuple(JobFile) and file.stem.isdigit() and file.stem not in queued:
            file.unlink(missing_ok=True)


def changes(old: str, new: str) -> list[str]:
    """Name the sbatch options and the keys of the run's file that differ between two scripts."""
    found = changed_keys(options(old), options(new)) + changed_keys(_settings(old), _settings(new))
    if not has_same_command_line(old, new):
        found.append(COMMAND_LINE)
    return found or ["the job script"] * (old != new)


def options(script: str) -> dict[str, list[str]]:
    """Return the values of each sbatch option, with their leading "="."""
    found: dict[str, list[str]] = {}
    for name, value in _OPTION.findall(script.partition("\n\n")[0]):
        found.setdefault(name, []).append(value)
    return found


def _settings(script: str) -> dict[str, Any]:
    with suppress(ValueError):
        if embedded := _RUN_FILE.search(script):
            return written_values(embedded[2])
    return {}


def read_text(file: Path) -> str:
    """Return a file's text; "" if it cannot be read."""
    with suppress(OSError):
        return file.read_text("utf-8", errors="surrogateescape")
    return ""
