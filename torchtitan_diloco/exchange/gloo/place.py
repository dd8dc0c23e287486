"""Bind an island's id to the place that holds its model, so that a job with the wrong id cannot pass for a purged site."""

import os
import socket
from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.gloo.restart_files import MembershipFile
from torchtitan_diloco.net.mark_queries import latest_marks, override_since
from torchtitan_diloco.net.marks import Mark

_HOST = "host "
"""Begins a place that names a machine instead of a cluster."""


def place_of(folder: Path | None) -> str:
    """Return the cluster and the path of an island's folder. The file's `site` cannot tell where a job really runs."""
    if folder is None:
        return ""
    path = os.fsencode(os.path.realpath(folder)).decode(errors="replace")
    if cluster := os.environ.get("SLURM_CLUSTER_NAME"):
        return f"{cluster}:{path}"
    # Each Slurm job may run on another node.
    return path if "SLURM_JOB_ID" in os.environ else f"{_HOST}{socket.gethostname()}:{path}"


def _split(place: str) -> tuple[str, str]:
    """Return the cluster or host, if there is one, and the path."""
    site, _, path = ("", "", place) if place.startswith("/") else place.partition(":")
    return site, path


def _is_elsewhere(one: str, other: str, *, compare_hosts: bool) -> bool:
    sites, paths = zip(_split(one), _split(other), strict=True)
    names = {site for site in sites if site and (compare_hosts or not site.startswith(_HOST))}
    return all(paths) and (len(set(paths)) > 1 or len(names) > 1)


def require_own_place(me: Mark, marks: Sequence[Mark], files: MembershipFile, *, was_member: bool) -> None:
    """Raise UserError if the ``marks`` show this island at another place, with more of the model than ``me`` has.

    A site that has brought its folder along passes, and so does one whose user has created one of the ``files``.

    Args:
        was_member: Whether the folder's saved membership has this island, which it does before the first checkpoint.
    """
    held = latest_marks(marks).get(me.island, me)
    has_folder = bool(me.standing) or was_member
    if has_folder and held.since and not held.has_left:
        return  # a killed job's last mark is ahead of its checkpoint, so the folder may well be the newest copy
    is_requested = files.has_moved() or files.is_overridden(since=override_since(marks, not me.standing))
    is_elsewhere = _is_elsewhere(held.place, me.place, compare_hosts=not has_folder)
    if is_elsewhere and held.standing > me.standing and not is_requested:
        raise UserError(
            f"island.id: island {me.island} of this run has its model at {held.place}, and this job at {me.place} has "
            f"{'an older copy' if me.standing else 'no checkpoint'}; give this site its own island id, or give a new "
            f"run its own job.name. To move island {me.island} here, stop its jobs there and copy its folder, or "
            f"create {files.moved} if that folder is lost or has no newer checkpoint"
        )
