"""Rules for the token budget."""

from collections.abc import Iterator

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.traits import METHODS

COOLDOWN = "training.cooldown_tokens"


def broken_budget(config: RunConfig) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (keys, message) for each violated rule."""
    for key in ("training.tokens", COOLDOWN):
        if get(config, key) is not None and not config.semi_sync.traits.token_budget:
            able = ", ".join(f'"{name}"' for name, traits in sorted(METHODS.items()) if traits.token_budget)
            yield (
                (key, "semi_sync.method"),
                f'is not supported with semi_sync.method = "{config.semi_sync.method}"; remove it and set training.steps, '
                f"or use one of {able}",
            )
    if config.training.cooldown_tokens is None:
        return
    for key in ("training.tokens", "lr_scheduler.decay_ratio", "lr_scheduler.total_steps"):
        if get(config, key) is not None:
            yield (key, COOLDOWN), f'follows from {COOLDOWN}; remove it, or set it to "none"'
    if config.checkpoint.initial_load_model_only:
        yield (
            (COOLDOWN, "checkpoint.initial_load_model_only"),
            "continues the run in checkpoint.initial_load_path; set checkpoint.initial_load_model_only = false",
        )
