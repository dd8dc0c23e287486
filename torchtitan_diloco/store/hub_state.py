"""A hub's state folder: its manifest in today's form, and the run that owns it.

The owner is tracked so that a hub never serves another run's weights. Every load of a run's file reads the manifest, so
this module imports little.
"""

import json
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.store.folder import ANY_STEP, SCORES, HubPaths, IslandPaths, StepPaths, step_of
from torchtitan_diloco.store.migrations.settings import defaults_of, migrate_terms
from torchtitan_diloco.util.files import write_whole

FORMAT = 3
_MALFORMED = (OSError, ValueError, KeyError, TypeError, AttributeError)

_CONTENT = (
    HubPaths.state,  # moved first, since no hub resumes from the other files without it
    HubPaths.owner,
    HubPaths.journal,
    HubPaths.amendments,
    HubPaths.epoch,
    HubPaths.incarnations,
    HubPaths.parts,
    HubPaths.results,
    HubPaths.milestones,
    HubPaths.reports,
    HubPaths.discarded,
    SCORES,
    IslandPaths.tensorboard,  # the curves of the scores
)


class NewerFormat(ValueError):
    """A later release has written the state."""


def stored_terms(folder: Path) -> dict[str, Any]:
    """Return the JSON of the stored ``RunSpec``, with the run's "defaults"; nothing without a readable state."""
    return dict(stored_manifest(folder).get("terms", {}))


def stored_manifest(folder: Path) -> dict[str, Any]:
    """Return the manifest of the state in a hub's folder; nothing if it is unreadable, which the hub reports."""
    with suppress(*_MALFORMED):
        return current_manifest(json.loads(HubPaths(folder).state.read_bytes()), folder)
    return {}


def current_manifest(stored: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Migrate the manifest that was read from ``folder``. Raises NewerFormat, ValueError, KeyError or TypeError."""
    found = stored["format"]
    if found == FORMAT:
        return stored
    if found != 2:
        kind = NewerFormat if found > FORMAT else ValueError
        raise kind(f"it has format {found!r}, this version reads {FORMAT}")
    terms = migrate_terms(stored["terms"])
    terms["defaults"] = defaults_of(_newest_record_settings(folder), terms["settings"])
    return stored | {"format": FORMAT, "terms": terms}


def _newest_record_settings(hub_folder: Path) -> dict[str, Any]:
    """Return the settings in the model record of a hub's newest milestone; nothing without a readable one."""
    with suppress(*_MALFORMED):
        records = HubPaths(hub_folder).milestones.glob(f"{ANY_STEP}/{StepPaths.model_record}")
        newest = max(records, key=lambda path: step_of(path.parent))
        return dict(json.loads(newest.read_bytes())["settings"])
    return {}


@dataclass(frozen=True, slots=True)
class Owner:
    """The run that owns a folder. ``run_id`` is the islands' run id, or the run name for a manually started hub."""

    run_id: str
    name: str


def owner_of(folder: Path) -> Owner | None:
    """Return the folder's owner, or None if it has no resumable state or no recorded owner."""
    paths = HubPaths(folder)
    has_state = paths.state.exists() or paths.amendments.exists()
    if not (has_state or (paths.journal.exists() and paths.journal.stat().st_size > 0)):
        return None
    with suppress(*_MALFORMED):  # the state may be older than the owner file
        data = json.loads(paths.owner.read_bytes())
        return Owner(str(data["run_id"]), str(data["name"]))
    with suppress(*_MALFORMED):  # the hub reports an unreadable state
        run_id = str(json.loads(paths.state.read_bytes())["terms"]["run_id"])
        return Owner(run_id, run_id)
    return None


def claim(folder: Path, run_id: str, name: str) -> None:
    """Record this run as the folder's owner.

    A manually started hub knows only the run's name, so it can resume state left by a hub of `run`, and vice versa. Raises
    UserError if another run owns the state or the folder is not writable.
    """
    try:
        owner = owner_of(folder)
        if owner and owner.run_id not in (run_id, name) and not (run_id == name == owner.name):
            raise UserError(
                f"hub.dir: {folder} holds the hub's state of run {owner.name} ({owner.run_id}), not of {name} "
                f"({run_id}); set hub.dir to another folder, or move {folder} away; the islands then upload the "
                "state on joining"
            )
        folder.mkdir(parents=True, exist_ok=True)
        write_whole(HubPaths(folder).owner, [json.dumps(asdict(Owner(run_id, name))).encode() + b"\n"])
    except OSError as error:
        raise unwritable(folder, error, "hub.dir") from None


def set_aside(folder: Path, known: set[str], now: float) -> str:
    """Move the state to a subfolder unless its run id is in ``known``.

    Returns a message for the user, or "" if nothing was moved. Raises UserError if the move fails.
    """
    try:
        owner = owner_of(folder)
        if owner is None or owner.run_id in known:
            return ""
        stamp = time.strftime("%Y%m%d-%H%M%S", time.localtime(now))
        aside = HubPaths(folder).earlier_run(stamp)
        count = 1
        while aside.exists():
            count += 1
            aside = HubPaths(folder).earlier_run(f"{stamp}-{count}")
        aside.mkdir()
        for name in _CONTENT:
            if (folder / name).exists():
                (folder / name).rename(aside / name)
    except OSError as error:
        raise UserError(
            f"hub.dir: an earlier run's state in {folder} cannot be moved aside: "
            f"{error.strerror}; set hub.dir to another folder"
        ) from None
    return f"hub.dir holds the hub's state of another run ({owner.run_id}); moved aside to {aside}"
