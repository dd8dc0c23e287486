"""The settings whose digest named a sweep's run before 1.0."""

from collections.abc import Collection, Mapping, Sequence

_SOURCES = "data.sources"
_ADAPTIVE = ("semi_sync.outer.lr", "semi_sync.outer.momentum")
"""Without an edition, these were the only defaults that followed from other settings."""


def settings_before_1_0(
    settings: Mapping[str, str],
    sources: Sequence[Mapping[str, str]],
    defaulted: Collection[str],
    edition: int,
) -> dict[str, str]:
    """Convert the settings that are hashed today. All values are TOML text.

    Args:
        sources: The fields of each [[data.sources]] table that differ from their defaults, and ``bos``.
        defaulted: The keys whose values are this package's defaults.
    """
    dropped = set(defaulted) - set(_ADAPTIVE) if edition == 1 else set()
    found = {key: text for key, text in settings.items() if key not in dropped}
    found.pop("job.edition", None)
    if edition == 2:
        found["job.edition"] = "2"
    if sources:
        found[_SOURCES] = f"[{', '.join(map(_source, sources))}]"
    return {f"syncer{key[3:]}" if key.startswith("hub.") else key: text for key, text in found.items()}


def _source(fields: Mapping[str, str]) -> str:
    has_bos = "prepare_from" in fields and fields["bos"] != '"always"'
    earlier = {**fields, "bos": '"tokenizer"'}
    shown = (f"{name} = {text}" for name, text in earlier.items() if name != "bos" or has_bos)
    return f"{{{', '.join(shown)}}}"
