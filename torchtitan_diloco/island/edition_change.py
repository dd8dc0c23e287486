"""Refuse an edition that would change a run which began without it, and name the keys to keep."""

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from torchtitan_diloco.config import edition
from torchtitan_diloco.config.dump import shown
from torchtitan_diloco.config.schema.fields import get, items
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.consistency import must_agree
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.storage.ownership import folder_of
from torchtitan_diloco.outer.amendments import AMENDABLE
from torchtitan_diloco.store.hub_terms import stored_manifest

_OF_STORED_FILES = (".bos", "checkpoint.keep_latest_k")
"""Endings of the keys that islands do not compare, but whose change would replace a corpus or delete checkpoints."""


def require_stored_settings(config: RunConfig, from_edition: Collection[str]) -> None:
    """Raise UserError if the keys ``from_edition`` contradict a checkpoint or a hub's state on this machine."""
    if not from_edition:
        return
    from torchtitan_diloco.data.reading.run_sources import saved_settings  # slow: imports NumPy

    saved = next(saved_settings(config), None)
    if saved is not None:
        # A key that the checkpoint lacks had its default, since the file does not set it.
        require_earlier_settings(config, from_edition, msgspec.convert(saved, RunConfig))
    elif at_hub := hub_settings(config):
        compared = [key for key in from_edition if must_agree(key) and key not in AMENDABLE]
        _require_values(config, {key: at_hub.get(key, get(RunConfig(), key)) for key in compared})


def require_earlier_settings(config: RunConfig, from_edition: Collection[str], before: RunConfig) -> None:
    """Raise UserError if the keys ``from_edition`` change a run that has had the settings ``before``."""
    if before.job.edition == config.job.edition:
        return
    # Checkpoints do not record the [[islands]] tables.
    recorded = [key for key in from_edition if not key.startswith("islands[")]
    lasting = [key for key in recorded if must_agree(key) or key.endswith(_OF_STORED_FILES)]
    earlier = dict(items(before))
    # Only a source can be missing, in a checkpoint without a record.
    _require_values(config, {key: earlier.get(key, "always") for key in lasting})


def hub_settings(config: RunConfig) -> dict[str, Any]:
    """Return the settings in the state of the run's hub; none if that is not on this machine."""
    try:
        return dict(hub_state(config)["terms"]["settings"])
    except (ValueError, KeyError, TypeError):
        return {}


def hub_state(config: RunConfig) -> dict[str, Any]:
    """Return the manifest of the state of the run's hub; nothing if that is not on this machine."""
    if not config.transport.traits.uses_hub:
        return {}
    return stored_manifest(folder_of(config))


def _require_values(config: RunConfig, earlier: Mapping[str, Any]) -> None:
    now = dict(items(config))
    lines = [_line(key, value) for key, value in sorted(earlier.items()) if now.get(key, value) != value]
    if lines:
        raise UserError(
            f"{edition.KEY}: the run {config.job.name} began with other defaults; remove {edition.KEY}, choose another "
            "job.name for a new run, or keep these values by writing them in the file (a.b.c goes under [a.b] if the "
            "file has that table, and otherwise under [a] as b.c):" + "".join(lines)
        )


def _line(key: str, value: Any) -> str:
    text = shown("none" if value is None else value)
    if key.endswith(".bos"):
        return f"\n  bos = {text} # in the table of {key.removesuffix('.bos')}"
    return f"\n  {key} = {text}"
