"""The account that runs the tests' commands and jobs, and the habits of its site.

Root sees every job and may change anything, so it hides faults that every real user meets. The account may read all
files, because the checkout, the interpreter and pytest's folders may be closed to it. Slurm knows nothing of that.
"""

import os
import pwd
import shutil
import subprocess
from contextlib import suppress
from functools import cache
from pathlib import Path

USER = pwd.getpwnam("nobody")
DEFAULTS = {
    "SQUEUE_STATES": "SUSPENDED",
    "SQUEUE_PARTITION": "elsewhere",
    "SQUEUE_FORMAT2": "JobID,Name",
    "SCANCEL_PARTITION": "elsewhere",
    "SCANCEL_STATE": "SUSPENDED",
    "SLURM_TIME_FORMAT": "relative",
}
"""The user's profile. With it, a plain squeue shows no job, and a plain scancel cancels none."""
BANNER = """#!/bin/sh
printf '%s\\n' '-----------------' ' Welcome to trial | 2 nodes' '' '--> Checking the allocation...OK'
exec {command} "$@"
"""


@cache
def reading_everything() -> tuple[str, ...]:
    """Return a command prefix whose descendants can still read all files after they have given up root; () if none works."""
    for capability in ("dac_read_search", "dac_override"):  # a container often has only the second
        options = (f"--inh-caps=+{capability}", f"--ambient-caps=+{capability}")
        prefix = ("setpriv", "--securebits=+no_setuid_fixup", *options)
        if shutil.which("setpriv") and not subprocess.run([*prefix, "true"], capture_output=True).returncode:
            return prefix
    return ()


def as_user(*command: str) -> list[str]:
    """Return a command that runs as the user."""
    identity = (f"--reuid={USER.pw_uid}", f"--regid={USER.pw_gid}", "--clear-groups")
    return [*reading_everything(), *identity, *command]


def hand_over(home: Path) -> None:
    """Make the user the owner of a test's folder, and of the files that the test has put there."""
    for folder, _, files in os.walk(home):
        for path in (folder, *(os.path.join(folder, name) for name in files)):
            with suppress(FileNotFoundError):  # a job has removed it
                if os.lstat(path).st_uid != USER.pw_uid:
                    os.lchown(path, USER.pw_uid, USER.pw_gid)


def write_banners(folder: Path) -> None:
    """Write an sbatch and an squeue that greet the user on stdout, as a site's filter does."""
    folder.mkdir()
    for name in ("sbatch", "squeue"):
        (folder / name).write_text(BANNER.format(command=shutil.which(name)))
        (folder / name).chmod(0o755)
