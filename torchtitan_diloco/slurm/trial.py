"""Ask Slurm whether a job can ever start.

With the default ``EnforcePartLimits=NO``, sbatch accepts a job beyond its partition's limits, also with ``--test-only``,
and leaves it pending for ever. A QOS may lift those limits, so only the reason of a queued job tells.
"""

import re
import time
from contextlib import suppress

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm import client
from torchtitan_diloco.slurm.queued_scripts import options

NEVER = re.compile(
    r"Partition(Config|TimeLimit|NodeLimit)|BadConstraints|Invalid(Account|QOS)|(Account|QOS)NotAllowed"
    r"|(QOS|Assoc)Max\w+Per(Job|Node)\w*|QOSMin\w+"
)
"""The reasons that no wait will end (squeue(1), "Job reason codes")."""
UNDECIDED = ("PartitionDown", "PartitionInactive")
"""The reasons that Slurm gives before it looks at the limits."""
INVALID_ACCOUNT = "InvalidAccount"
"""Without a database, Slurm 23.11 and 24.05 give healthy jobs this reason until the backfill scheduler sees them."""
POLL_S = 1
ACCOUNT_POLLS = 65
"""Two cycles of the backfill scheduler, by default."""
MOST_POLLS = 15
"""A new job has no reason until the scheduler has considered it, which usually takes three seconds."""
_HIDES_THE_REASON = ("--dependency", "-d", "--hold", "-H", "--begin", "-b")
_OF_THE_CHAIN = ("--job-name", "-J", "--output", "-o", "--error", "-e", "--mail-type")


def remedy(why: str) -> str:
    """Name the settings to correct for one of the reasons in `NEVER`."""
    if why in (INVALID_ACCOUNT, "AccountNotAllowed"):
        return "correct slurm.account, whose values `sacctmgr show associations user=$USER` lists"
    return (
        "correct slurm.time, slurm.nodes, slurm.partition or slurm.qos, whose limits `scontrol show partition` and "
        "`sacctmgr show qos` list"
    )


def lasting_reason(job: client.Queued, script: str) -> str:
    """Return the reason of a job that was just submitted with ``script``, unless it is a passing one."""
    if job.why != INVALID_ACCOUNT:
        return job.why
    with suppress(UserError):  # the job is queued, and the queue may now be full
        return reason_to_wait(script)
    return ""


def reason_to_wait(script: str) -> str:
    """Queue an empty job with the script's options, cancel it, and return the reason that Slurm gave it.

    Raises UserError, or `client.Refused` if Slurm does not accept the job.
    """
    lines = [
        "#!/bin/bash",
        "#SBATCH --job-name=diloco-trial",
        "#SBATCH --output=/dev/null",
        "#SBATCH --error=/dev/null",
    ]
    for name, values in options(script).items():
        if name not in (*_HIDES_THE_REASON, *_OF_THE_CHAIN):
            lines += [f"#SBATCH {name}{value}" for value in values]
    trial = "\n".join([*lines, "", "exit 0", ""])
    # A job with several partitions shows the reason of any of them, and needs only one that takes it.
    *others, last = options(script).get("--partition", [""])[-1].removeprefix("=").split(",")
    if not others:
        return _reason(trial)
    for partition in others:
        with suppress(client.Refused):
            if not NEVER.fullmatch(why := _reason(trial, f"--partition={partition}")):
                return why
    return _reason(trial, f"--partition={last}")


def _reason(trial: str, *more_options: str) -> str:
    number = client.submit(trial, *more_options)
    job = client.Queued(number, "", "PENDING", "", "None", "N/A", client.cluster_of(trial))
    try:
        job = client.await_visible(number, job.cluster)
        why = job.why if job.state == "PENDING" else ""
        if why == "None":
            why = _outlast(job, why, MOST_POLLS)
        if why != INVALID_ACCOUNT:
            return why
        return "" if client.lacks_accounts(job.cluster) else _outlast(job, why, ACCOUNT_POLLS)
    finally:
        client.cancel([job])


def _outlast(job: client.Queued, why: str, polls: int) -> str:
    """Wait for a pending job to get another reason than ``why``, and return its last one; "" if it has started."""
    for _ in range(polls):
        time.sleep(POLL_S)
        later = client.find(job.number, job.cluster)
        if later is None or later.state != "PENDING":
            return ""
        if later.why != why:
            return later.why
    return why
