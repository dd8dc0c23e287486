"""Check the settings that depend on the inner optimizer."""

from collections.abc import Iterator

from torchtitan_diloco.config.schema.run import RunConfig


def broken_muon(config: RunConfig) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (keys, message) for each setting that Muon, or an optimizer of job.base, does not support."""
    if (name := config.optimizer.name) in ("Adam", "AdamW"):
        return
    sync, moments = config.semi_sync, "has no Adam moments"
    conflicts = {
        "semi_sync.merge.method": (sync.merge.method == "fisher", moments),
        "semi_sync.merge.rules": (any(group.method == "fisher" for group in sync.merge.rules), moments),
        **{f"semi_sync.optimizer_state.{name}": (True, moments) for name in sync.optimizer_state.periods},
        "optimizer.implementation": (config.optimizer.implementation == "fused_opt_states_bf16", moments),
    }
    for key, (conflict, why) in conflicts.items():
        if conflict:
            yield (
                (key, "optimizer.name"),
                f'conflicts with optimizer.name = "{name}", which {why}; change it or use "AdamW"',
            )
