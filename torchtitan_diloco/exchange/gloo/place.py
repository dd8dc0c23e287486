"""Bind an island's id to the place that holds its model, so that a job with the wrong id cannot pass for a purged site."""

import os
from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.gloo.membership_file import MembershipFile
from torchtitan_diloco.net.mark_queries import latest_marks
from torchtitan_diloco.net.run_marks import Mark


def place_of(folder: Path | None) -> str:
    """Return the cluster and the path of an island's folder. The file's `site` cannot tell where a job really runs."""
    if folder is None:
        return ""
    path = os.fsencode(os.path.realpath(folder)).decode(errors="replace")
    cluster = os.environ.get("SLURM_CLUSTER_NAME")
    return f"{cluster}:{path}" if cluster else path


def require_own_place(me: Mark, marks: Sequence[Mark], files: MembershipFile) -> None:
    """Raise UserError if the ``marks`` show this island at another place, with more of the model than ``me`` has.

    A site that has brought its folder along passes, and so does one whose user has created one of the ``files``.
    """
    held = latest_marks(marks).get(me.island, me)
    is_elsewhere = held.place and me.place and held.place != me.place
    if is_elsewhere and held.standing > me.standing and not (files.has_moved() or files.is_overridden()):
        raise UserError(
            f"island.id: island {me.island} of this run has its model at {held.place}, and this job at {me.place} has "
            f"{'an older copy' if me.standing else 'no checkpoint'}; give this site its own island id, or give a new "
            f"run its own job.name. To move island {me.island} here, stop its jobs there and copy its folder, or "
            f"create {files.moved} if that folder is lost or has no newer checkpoint"
        )
