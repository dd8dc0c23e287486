"""Run the checks of `validate` on a branch's file."""

from dataclasses import replace

from torchtitan_diloco.config.branches import with_cooldown
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.workflows.check import findings

_PURPOSE = replace(findings.VALIDATE, may_connect=False)
"""The branch's hub has yet to start."""


def validate_branch(branch: Resolved, run: Resolved) -> list[Finding]:
    """Return the warnings about the branch. Raises UserError if it cannot start.

    An error that the run's file has too is only a warning. The run has started, so such an error concerns this machine,
    which may be a hub's host without the sites' files.
    """
    with_cooldown(branch.config)
    found = findings.check(branch, _PURPOSE)
    if errors := findings.errors_in(found):
        of_run = findings.errors_in(findings.check(run, _PURPOSE))
        findings.require_no_errors(error for error in errors if error not in of_run)
    return [finding.with_severity("warning") for finding in found if finding.severity != "note"]
