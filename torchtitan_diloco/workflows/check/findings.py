"""One list of findings about a configuration, for every command that reads a run's file.

Loading has already refused what no machine accepts. The checks here also look at this machine's files and software, so a
`Purpose` says which of their errors prove that a command cannot succeed.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import get_args

from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.config.validation.errors import ConfigError
from torchtitan_diloco.errors import Finding, Severity, UserError
from torchtitan_diloco.slurm.sites.profiles import Profile
from torchtitan_diloco.util.runtime import report_only, start_thread
from torchtitan_diloco.workflows.check import checks
from torchtitan_diloco.workflows.check.checks import Check, Probes, Subject
from torchtitan_diloco.workflows.check.preflight.rows import Row, look


@dataclass(frozen=True, slots=True, kw_only=True)
class Purpose:
    """How a command applies the checks."""

    stops_at: tuple[Check, ...] = ()
    """The checks whose errors stop the command. The errors of the others become warnings."""
    skips: tuple[Check, ...] = ()
    """The checks that concern another machine, or that the command's own work makes more exactly."""
    may_import_torch: bool = False
    """Whether to build a model that the catalog does not describe well enough, which takes seconds."""
    may_connect: bool = False
    """Whether to ask the run's hub for its settings."""
    probes: tuple[Probes, ...] = ()
    """The probes of this machine, which `probe` runs."""

    def only_stopping(self) -> "Purpose":
        """Return this purpose without the checks that cannot stop the command."""
        return replace(self, skips=(*self.skips, *(each for each in checks.ALL if each not in self.stops_at)))


_FATAL_ANYWHERE = (
    checks.tensors,
    checks.raw_sources,
    checks.initial_weights,
    checks.own_code,
)
_OF_DATA = (checks.batches, checks.conversations)
_BEFORE_A_JOB = (
    checks.island_files,
    checks.hub_files,
    checks.corpus_shares,
    checks.corpus_options,
    checks.stored_run,
    *_OF_DATA,
)
"""The checks that are left to the command that queues or starts a job, or to the job itself."""

VALIDATE = Purpose(stops_at=checks.ALL, may_import_torch=True, may_connect=True)
SWEEP = replace(VALIDATE, skips=(checks.hf_export, checks.batches))
RUN = Purpose(
    stops_at=(
        *_FATAL_ANYWHERE,
        checks.software,
        checks.corpora,
        checks.callbacks,
        checks.local_islands,
        checks.milestone_command,
    ),
    skips=(checks.sites, checks.slurm_job, *_BEFORE_A_JOB),
)
PREPARED = Purpose(stops_at=_OF_DATA).only_stopping()
"""The checks that `run` adds once it has prepared the corpora."""
PLAN = Purpose(skips=(*_BEFORE_A_JOB, checks.placeholders, checks.estimates))
HUB_HOST = Purpose(skips=(*_BEFORE_A_JOB, checks.callbacks, checks.milestone_command))
SUBMIT = Purpose(
    stops_at=(
        *_FATAL_ANYWHERE,
        *_OF_DATA,
        checks.slurm_job,
        checks.site_limits,
        checks.corpora,
        checks.corpus_shares,
        checks.corpus_options,
        checks.callbacks,
        checks.stored_run,
        checks.hf_export,
    ),
    skips=(checks.hub_files,),
    may_import_torch=True,
    may_connect=True,
)
DRY_SUBMIT = replace(SUBMIT, stops_at=(*_FATAL_ANYWHERE, checks.slurm_job), may_connect=False)
LOGIN_NODE = Purpose(
    stops_at=SUBMIT.stops_at,
    skips=(checks.hub_files, checks.island_files, checks.site_limits),
    probes=(checks.places, checks.login_node),
)
"""`preflight --site` stops where `slurm submit` would. Its probes replace the checks of the island's files and limits."""
COMPUTE_NODE = Purpose(
    stops_at=(*_FATAL_ANYWHERE, checks.corpora),
    skips=_BEFORE_A_JOB,
    probes=(checks.compute_node, checks.places, checks.network),
)
TRAINER = Purpose(
    skips=(
        checks.sites,
        checks.slurm_job,
        *_BEFORE_A_JOB,
        checks.corpora,
        checks.callbacks,
        checks.branch,
        checks.own_code,
        checks.initial_weights,
    )
)
"""Nothing stops a job that has waited in a queue. The trainer has opened its files, and reports on a branch and
on the user's code itself."""


def check(
    resolved: Resolved,
    purpose: Purpose = VALIDATE,
    *,
    island: int | None = None,
    site: Profile | None = None,
    local_ranks: Mapping[int, int] | None = None,
    limit_s: float | None = None,
) -> list[Finding]:
    """Return each finding once: the errors, then the warnings, then the notes.

    Args:
        island: The island to check. By default, the one that ``resolved`` selects, or all.
        site: The site at which that island's job would run.
        local_ranks: The processes by island id, if the command starts the islands on this machine.
        limit_s: Return what has been found after this time, since a shared file system can be slow.
    """
    subject = Subject(
        resolved,
        island,
        site=site,
        local_ranks=local_ranks,
        may_import_torch=purpose.may_import_torch,
        may_connect=purpose.may_connect,
    )
    found: list[Finding] = []

    def collect() -> None:
        for each in checks.ALL:
            if each not in purpose.skips:
                found.extend(list(_apply(each, subject, purpose)))

    if limit_s is None:
        collect()
    else:
        thread = start_thread("findings", collect, on_failure=report_only)
        thread.join(limit_s)
        if thread.is_alive():
            found.append(
                Finding(
                    "some checks of the settings did not finish in time",
                    "run `torchtitan-diloco validate`",
                    severity="note",
                )
            )
    return list(dict.fromkeys(sorted(found, key=lambda finding: get_args(Severity).index(finding.severity))))


def probe(
    resolved: Resolved, purpose: Purpose, *, island: int, site: Profile | None, until: float
) -> list[Row]:
    """Run the purpose's probes concurrently, before the monotonic deadline ``until``."""
    subject = Subject(resolved, island, site=site)
    return look([each for probes in purpose.probes for each in probes(subject)], until)


def _apply(one: Check, subject: Subject, purpose: Purpose) -> Iterator[Finding]:
    worst: Severity = "error" if one in purpose.stops_at else "warning"
    try:
        for finding in map(Finding.of, one(subject)):
            yield finding.with_severity(worst) if finding.severity == "error" else finding
    except UserError as error:
        yield Finding.of(error).with_severity(worst)
    except Exception as error:
        if purpose in (VALIDATE, SWEEP):
            raise
        # A defect in a check must not stop a run that can train.
        yield Finding(
            f'the check "{one.__name__}" failed with {type(error).__name__}: {error}',
            "run `torchtitan-diloco validate` for the stack trace",
        )


def errors_in(findings: Iterable[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.severity == "error"]


def require_no_errors(findings: Iterable[Finding]) -> None:
    """Raise ConfigError with the errors among the findings, if there are any."""
    if errors := errors_in(findings):
        raise ConfigError([*errors])
