"""Describe how long the islands of a run wait for one another and for the hub, at its start and during training."""

from collections.abc import Container, Iterator, Sequence

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.outer.history.membership import choose_initial_member

OFFLINE_S = 7200.0
"""Default of ``island.offline_timeout_s`` over HTTP."""
HUB_ONLY = ("island.offline_timeout_s", "island.unmerged_timeout_s")

_GLOO = {
    "lighthouse.heartbeat_timeout_s": "time without a heartbeat before an island is evicted",
    "transport.exchange_timeout_s": "an exchange in which nothing arrives",
}
_HUB = {
    "hub.heartbeat_timeout_s": "time without a heartbeat before an island is evicted",
    "hub.hang_timeout_s": "a stalled training loop",
    "hub.wait_s": "a slot's wait for live islands",
}
_ALL = {
    "lighthouse.patience_s": "the wait for peers at bootstrap and join",
    "comm.train_timeout_seconds": "a collective inside an island",
    "comm.init_timeout_seconds": "a collective inside an island, until the first step",
    "island.offline_timeout_s": "an unreachable hub, until the island saves and exits",
    "island.unmerged_timeout_s": "training without a merge, until the island saves and exits",
    "island.stuck_after_s": "a stalled training loop, until the island ends",
}


def commits_among_peers(config: RunConfig) -> bool:
    """Whether the islands commit slots among themselves, so that only they hold the model."""
    return config.transport.traits.peer_to_peer and config.semi_sync.traits.shared_anchor


def is_queued(config: RunConfig) -> bool:
    """Return whether the settings describe Slurm jobs."""
    return bool(config.slurm.nodes or config.slurm.time or any(each.site for each in config.islands))


def join_timeout_setting(written: Container[str]) -> str:
    """Return the setting from which `lighthouse FILE` takes its join timeout, given the keys that the user has set.

    An island that is cut off requests no quorum either, so the shorter of the two timeouts is the one that drops it.
    """
    setting = "lighthouse.join_timeout_s"
    return setting if setting in written else "lighthouse.heartbeat_timeout_s"


def timeouts(config: RunConfig) -> Iterator[str]:
    """Yield one line per applicable timeout."""
    if config.semi_sync.traits.standalone:
        return
    of_transport = _GLOO if config.transport.traits.peer_to_peer else _HUB
    for setting, bounds in (of_transport | _ALL).items():
        bounds_peers = setting == "island.unmerged_timeout_s" and commits_among_peers(config)
        if setting not in HUB_ONLY or config.transport.traits.uses_hub or bounds_peers:
            yield f"{setting} = {_in_effect(config, setting)}: {bounds}"


def _in_effect(config: RunConfig, setting: str) -> str:
    value = get(config, setting)
    if setting == "island.offline_timeout_s" and value is None:
        value = OFFLINE_S if config.transport.traits.hub_http else 0
    elif setting == "island.stuck_after_s":
        value = stuck_limit_s(value, config.comm.train_timeout_seconds)
    if value is None:
        return "3600 s or two measured sync intervals"
    return "never" if value == 0 and setting.startswith("island.") else f"{value:g} s"


def stuck_limit_s(stuck_after_s: float, train_timeout_s: float) -> float:
    """Return the watchdog's limit, or 0 for none. NCCL and gloo time out first, because their errors are more specific."""
    return stuck_after_s and max(stuck_after_s, 2 * train_timeout_s)


def membership_notes(config: RunConfig) -> Iterator[Finding]:
    """Yield notes on the settings that decide how a run is bootstrapped, and when an island gives up."""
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
        yield Finding(
            'semi_sync.found = "any": an island with no peers after lighthouse.patience_s bootstraps the run alone, '
            "unless an absent island is known to be ahead; if islands still end up training separately, only the "
            "longer history is kept",
            'use "wait_all" to rule that out',
            severity="note",
        )
    if sync.traits.standalone or not config.transport.traits.uses_hub:
        yield from (
            Finding(f"{key}: has no effect, because this run uses no hub", "remove it")
            for key in HUB_ONLY
            if get(config, key)
        )
    elif config.island.unmerged_timeout_s and sync.traits.gossip:
        yield Finding("island.unmerged_timeout_s: has no effect with gossip", "set island.offline_timeout_s")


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
        yield Finding(
            'semi_sync.found = "any": if the Lighthouse loses its marks, an island that has never joined can start a '
            "second model while the others are queued, and only the longer history is kept",
            "set lighthouse.first_island instead",
        )


def initial_member_notes(config: RunConfig, weights_at: Sequence[int]) -> Iterator[Finding]:
    """Name the island that bootstraps a warm start over gloo, if that is not ``lighthouse.first_island``."""
    first = config.lighthouse.first_island
    if not commits_among_peers(config):
        return
    initial_member = choose_initial_member(first, weights_at)
    if initial_member != first:
        yield Finding(
            f"lighthouse.first_island: island {first} has no checkpoint.initial_load_path, so a new run waits for "
            f"island {initial_member} instead",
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
