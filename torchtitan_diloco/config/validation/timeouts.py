"""Remarks on how a run starts, and on the timeouts after which its islands give up."""

from collections.abc import Container, Iterator, Sequence

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.config_timeouts import (
    HUB_ONLY,
    commits_among_peers,
    join_timeout_setting,
)
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.outer.history.bootstrap import founder_of


def is_queued(config: RunConfig) -> bool:
    """Return whether the settings describe Slurm jobs."""
    return bool(config.slurm.nodes or config.slurm.time or any(each.site for each in config.islands))


def membership_notes(config: RunConfig) -> Iterator[Finding]:
    sync = config.semi_sync
    hub_keeps_history = config.transport.traits.uses_hub and sync.traits.shared_anchor
    if config.island.found_after_s is not None and not hub_keeps_history:
        yield Finding(
            "island.found_after_s: has an effect only if a hub merges the run", "see lighthouse.patience_s"
        )
    if commits_among_peers(config):
        yield from _notes_among_peers(config)
        return
    if config.lighthouse.first_island is not None:
        yield Finding(
            'lighthouse.first_island: has an effect only with a Lighthouse and "diloco" or "local_sgd"',
            "see semi_sync.found",
        )
    if config.lighthouse.overtake:
        yield Finding(
            'lighthouse.overtake: has an effect only with a Lighthouse and "diloco" or "local_sgd"',
            "remove it",
        )
    if sync.found == "any" and sync.num_islands > 1 and not hub_keeps_history:
        yield (
            Finding(
                'semi_sync.found = "any": an island with no peers after lighthouse.patience_s bootstraps the run alone, '
                "unless an absent island is known to be ahead; if islands still end up training separately, only the "
                "longer history is kept",
                'use "wait_all" to rule that out',
                severity="note",
            )
        )
    if sync.traits.standalone or not config.transport.traits.uses_hub:
        yield from (
            Finding(f"{key}: has no effect, because this run uses no hub", "remove it")
            for key in HUB_ONLY
            if get(config, key)
        )
    elif config.island.unmerged_timeout_s and sync.traits.gossip:
        yield Finding("island.unmerged_timeout_s: has no effect with gossip", "set island.offline_timeout_s")


def founder_notes(config: RunConfig, weights_at: Sequence[int]) -> Iterator[Finding]:
    """Say which island starts a warm start over gloo, if that is not ``lighthouse.first_island``."""
    first = config.lighthouse.first_island
    if commits_among_peers(config) and (founder := founder_of(first, weights_at)) != first:
        yield Finding(
            f"lighthouse.first_island: island {first} has no checkpoint.initial_load_path, so a new run waits for "
            f"island {founder} instead",
            severity="note",
        )


def quorum_notes(config: RunConfig, written: Container[str]) -> Iterator[Finding]:
    """Warn of rare quorum requests. They are no error, because a flag may give the Lighthouse a longer timeout."""
    sync = config.semi_sync
    if not config.transport.traits.peer_to_peer or not sync.traits.has_slots or sync.num_islands == 1:
        return
    # Without an address, `run` starts the Lighthouse.
    timeout = join_timeout_setting(written) if config.lighthouse.address else "lighthouse.join_timeout_s"
    interval_s = config.lighthouse.quorum_interval_s
    if interval_s >= get(config, timeout):
        yield Finding(
            f"lighthouse.quorum_interval_s ({interval_s:g} s) is not below {timeout} ({get(config, timeout):g} s), "
            "so a quorum can lack live islands, and the run may never start",
            "lower the interval or raise the timeout",
        )


def _notes_among_peers(config: RunConfig) -> Iterator[Finding]:
    sync = config.semi_sync
    first = config.lighthouse.first_island
    if config.island.offline_timeout_s:
        yield Finding("island.offline_timeout_s: has no effect, because this run uses no hub", "remove it")
    if first is not None and first not in config.island_ids:
        yield Finding(
            f"lighthouse.first_island ({first}) is not one of this file's islands, and a new run waits for that island",
            "give the id of an island",
        )
    if config.lighthouse.overtake and not (config.training.tokens or config.training.cooldown_tokens):
        yield Finding(
            "lighthouse.overtake: has no effect without a token budget, so a site that is behind waits for the newest model",
            "set training.tokens, or remove lighthouse.overtake",
        )
    if sync.num_islands == 1:
        return
    if first is not None and sync.found != "wait_all":
        yield Finding(
            "semi_sync.found: has no effect with lighthouse.first_island, except under `run`", "remove it"
        )
    elif sync.found == "any":
        yield (
            Finding(
                'semi_sync.found = "any": if the Lighthouse loses its marks, an island that has never joined can start a '
                "second model while the others are queued, and only the longer history is kept",
                "set lighthouse.first_island instead",
            )
        )
