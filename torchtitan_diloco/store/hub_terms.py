"""Read the manifest of a hub's state in today's form. Every load of a run's file calls this, so it imports little."""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from torchtitan_diloco.store.folder import ANY_STEP, HubPaths, StepPaths, step_of
from torchtitan_diloco.store.migrations.defaults import defaults_of
from torchtitan_diloco.store.migrations.settings import migrate_terms

FORMAT = 3
_MALFORMED = (OSError, ValueError, KeyError, TypeError, AttributeError)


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
