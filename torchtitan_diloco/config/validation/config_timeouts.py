"""Describe the timeouts that apply to a run."""

from collections.abc import Container, Iterator

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig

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
    for setting, bounds in ((_GLOO if config.transport.traits.peer_to_peer else _HUB) | _ALL).items():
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
