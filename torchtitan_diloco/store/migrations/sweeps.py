"""Recognize the runs of a sweep that earlier releases have named.

Before 1.0, a name had the digest of other settings. Up to 1.0.0, it had no digest of the code and the initial weights.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

_ADAPTIVE = ("semi_sync.outer.lr", "semi_sync.outer.momentum")
"""Without an edition, these were the only defaults that followed from other settings."""
_SYNC_EVERY = "semi_sync.sync_every"
_TIMEOUTS = (
    "transport.exchange_timeout_s",
    "lighthouse.heartbeat_timeout_s",
    "lighthouse.patience_s",
    "hub.heartbeat_timeout_s",
)
"""In edition 2, gossip and sync had the schema's values for these."""


def run_without_inputs(
    known: Mapping[str, Path], digests: Iterable[str], changed_at: float | None
) -> Path | None:
    """Return the stored run that is named after one of the ``digests`` alone, unless its inputs have changed since.

    Args:
        known: The folders of the sweep's runs, by the last part of their names.
        changed_at: The epoch time at which the code or the initial weights were last written; None if a run has neither.
    """
    for folder in filter(None, map(known.get, digests)):
        if changed_at is None or changed_at <= _began_at(folder):
            return folder
    return None


def _began_at(folder: Path) -> float:
    """Return the epoch time of the oldest entry in a run's folder."""
    return min(path.lstat().st_mtime for path in (folder, *folder.iterdir()))


def edition_2(*, is_adaptive: bool, is_gossip: bool, keeps_pace: bool) -> dict[str, Any]:
    """Return the defaults of edition 2 that are not today's. ``keeps_pace`` is the default with a token budget."""
    values: dict[str, Any] = {
        _SYNC_EVERY: 100,
        "island.rewarm_steps": None,
        "semi_sync.keep_pace": keeps_pace,
    }
    values["lr_scheduler.warmup_steps"] = 200
    fixed_step = {} if is_adaptive else {"semi_sync.outer.lr": 0.7, "semi_sync.outer.momentum": 0.9}
    return values | fixed_step | ({"island.buffers": "outer_step"} if is_gossip else {})


def settings_before_1_0(
    settings: Mapping[str, str],
    sources: Sequence[Mapping[str, str]],
    defaulted: Collection[str],
    edition: int,
    sync_every: int,
) -> dict[str, str]:
    """Convert the settings of a sweep's run to those whose digest named it before 1.0. All values are TOML text.

    Args:
        sources: The fields of each [[data.sources]] table that differ from their defaults, and ``bos``.
        defaulted: The keys whose values are this package's defaults.
    """
    dropped = set(defaulted) - set(_ADAPTIVE) if edition == 1 else set()
    dropped |= {"island.buffers"}.intersection(defaulted)
    if settings.get("semi_sync.method") in ('"gossip"', '"sync"'):
        dropped |= set(_TIMEOUTS).intersection(defaulted)
    found = {key: text for key, text in settings.items() if key not in dropped}
    found.pop("job.edition", None)
    found.pop(_SYNC_EVERY, None)
    if sync_every != 100:
        found[_SYNC_EVERY] = str(sync_every)
    if edition == 2:
        found["job.edition"] = "2"
    if sources:
        found["data.sources"] = f"[{', '.join(map(_source, sources))}]"
    return {f"syncer{key[3:]}" if key.startswith("hub.") else key: text for key, text in found.items()}


def _source(fields: Mapping[str, str]) -> str:
    has_bos = "prepare_from" in fields and fields["bos"] != '"always"'
    earlier = {**fields, "bos": '"tokenizer"'}
    if earlier.get("format") == '"auto"':
        del earlier["format"]
    shown = (f"{name} = {text}" for name, text in earlier.items() if name != "bos" or has_bos)
    return f"{{{', '.join(shown)}}}"
