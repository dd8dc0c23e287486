"""Describe the timeouts that apply to a run."""

from collections.abc import Iterator

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig

_GLOO = {
    "lighthouse.heartbeat_timeout_s": "time without a heartbeat before an island is evicted",
    "transport.exchange_timeout_s": "an exchange in which nothing arrives",
}
_HUB = {
    "syncer.heartbeat_timeout_s": "time without a heartbeat before an island is evicted",
    "syncer.hang_timeout_s": "a stalled training loop",
    "syncer.wait_s": "a slot's wait for live islands",
}
_ALL = {
    "lighthouse.patience_s": "the wait for peers at bootstrap and join",
    "comm.train_timeout_seconds": "a collective inside an island",
    "comm.init_timeout_seconds": "the same, until the first step",
    "island.offline_timeout_s": "an unreachable hub, until the island saves and exits",
    "island.stuck_after_s": "a stalled training loop, until the island ends",
}


def timeouts(config: RunConfig) -> Iterator[str]:
    """Yield one line per applicable timeout."""
    if config.semi_sync.traits.standalone:
        return
    for setting, bounds in ((_GLOO if config.transport.traits.peer_to_peer else _HUB) | _ALL).items():
        value = get(config, setting)
        shown = "3600 s or two measured windows" if value is None else f"{value:g} s"
        yield f"{setting} = {shown}: {bounds}"
