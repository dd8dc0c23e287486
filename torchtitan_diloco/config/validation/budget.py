"""Rules for the token budget, and a warning for a run that needs one."""

from collections.abc import Hashable, Iterator

from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.traits import METHODS
from torchtitan_diloco.config.validation.errors import Broken
from torchtitan_diloco.config.validation.timeouts import is_queued
from torchtitan_diloco.errors import Finding

COOLDOWN = "training.cooldown_tokens"


def broken_budget(config: RunConfig) -> Iterator[Broken]:
    """Yield (keys, message) for each violated rule."""
    for key in ("training.tokens", COOLDOWN):
        if get(config, key) is not None and not config.semi_sync.traits.token_budget:
            able = ", ".join(f'"{name}"' for name, traits in sorted(METHODS.items()) if traits.token_budget)
            yield (
                (key, "semi_sync.method"),
                f'is not supported with semi_sync.method = "{config.semi_sync.method}"; remove it and set training.steps, '
                f"or use one of {able}",
            )
    if config.milestones.tokens:
        yield from _broken_token_milestones(config)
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


def _broken_token_milestones(config: RunConfig) -> Iterator[Broken]:
    key = "milestones.tokens"
    is_hub_alone = (
        bool(config.hub.dir) and not config.transport.traits.uses_hub
    )  # the file of `hub init FOLDER`
    if is_hub_alone:
        return
    if not config.semi_sync.traits.shared_anchor:
        yield (
            (key, "semi_sync.method"),
            f'is not supported with semi_sync.method = "{config.semi_sync.method}"; use milestones.interval',
        )
    elif not (config.training.tokens or config.training.cooldown_tokens):
        yield (
            (key, "training.tokens"),
            "needs a token budget; set training.tokens, or use milestones.interval",
        )
    elif not (config.checkpoint.enable or config.hub_holds_model):
        yield (
            (key, "checkpoint.enable"),
            "needs checkpoint.enable = true, because no hub holds this run's state",
        )


def budget_warnings(config: RunConfig) -> Iterator[Finding]:
    """Warn if an island that keeps pace could lose most of its steps to a faster one with a smaller batch."""
    training = config.training
    if not config.semi_sync.keep_pace or training.tokens or training.cooldown_tokens:
        return
    if config.semi_sync.num_islands > 1 and _batches_may_differ(config):
        yield Finding(
            "semi_sync.keep_pace: training.steps counts the steps of the fastest island, and the islands' batches may "
            "differ, so a small, fast island can end the run after a fraction of its tokens",
            "set training.tokens to train to a token budget",
            key="training.tokens",
        )


def _batches_may_differ(config: RunConfig) -> bool:
    batches = {_batch_of(own) for own in island_configs(config)}
    return len(batches) > 1 or None in batches


def _batch_of(config: RunConfig) -> Hashable:
    """Return the settings that determine an island's batch, or None if its job or its torchrun command has a say."""
    training = config.training
    if training.global_batch_size > 0:
        return training.global_batch_size
    table = config.table_of(config.island.id)
    size = table or config.slurm
    site = table.site if table else ""
    transport = config.transport
    is_elsewhere = is_queued(config) or config.lighthouse.address or transport.urls or transport.dir
    if is_elsewhere and not (size.ranks or site):
        return None
    # A site's profile gives the ranks of a node, and `run` starts one.
    ranks = (size.nodes or 1, site) if site and not size.ranks else (size.nodes or 1) * (size.ranks or 1)
    degrees = config.parallelism
    ranks_per_batch = (
        degrees.tensor_parallel_degree * degrees.pipeline_parallel_degree * degrees.context_parallel_degree
    )
    return training.local_batch_size, ranks, ranks_per_batch
