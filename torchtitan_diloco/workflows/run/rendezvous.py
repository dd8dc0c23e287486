"""Select the rendezvous server of a local run (Lighthouse, hub or none) from its method and transport."""

import importlib.util
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from urllib.request import getproxies

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.run import server


@dataclass(frozen=True, slots=True)
class Rendezvous:
    """A run's rendezvous server.

    Attributes:
        setting: Configuration key of the address.
        address: Server address, or "" if `run` starts a server of ``kind``.
        check: Raises UserError if the server cannot be started or reached.
    """

    name: str
    setting: str
    address: str
    kind: Callable[[Path], server.Kind]
    check: Callable[[], None]


def rendezvous_of(config: RunConfig) -> Rendezvous | None:
    """Return the run's rendezvous server, or None if islands train independently."""
    if config.semi_sync.traits.standalone:
        return None
    if not config.semi_sync.traits.per_step and config.transport.traits.uses_hub:
        return _hub(config)
    return _lighthouse(config)


def _hub(config: RunConfig) -> Rendezvous:
    urls = config.transport.urls

    def check() -> None:
        folder = config.transport.dir
        if config.transport.traits.hub_files and (not folder or folder not in config.hub.spools):
            raise UserError(
                'transport.kind = "spool": `run` starts the islands and the hub on this machine, so transport.dir '
                f"and hub.spools must name the same folder; they are {folder!r} and {config.hub.spools}"
            )
        # A direct probe is inconclusive behind a proxy or with fallback addresses.
        if len(urls) == 1 and not getproxies():
            server.require_reachable(urls[0], "transport.urls", "hub serve FILE.toml --hub.bind")

    return Rendezvous("hub", "transport.urls", ",".join(urls), server.hub, check)


def _lighthouse(config: RunConfig) -> Rendezvous:
    address = config.lighthouse.address

    def kind(folder: Path) -> server.Kind:
        return server.lighthouse(
            join_timeout_s=join_timeout_s(config), heartbeat_timeout_s=config.lighthouse.heartbeat_timeout_s
        )

    def check() -> None:
        if address:
            server.require_reachable(address, "lighthouse.address", "lighthouse --bind")
        else:
            require_torchft()

    return Rendezvous("Lighthouse", "lighthouse.address", address, kind, check)


def join_timeout_s(config: RunConfig) -> float:
    """Return how long a quorum waits for an island that sends heartbeats but has not joined."""
    if not config.semi_sync.traits.per_step:
        return config.lighthouse.join_timeout_s
    # Such an island is still in its inner step. A shorter timeout would drop it from the quorum.
    return max(config.lighthouse.join_timeout_s, config.transport.exchange_timeout_s)


def require_torchft() -> None:
    """Raise UserError where TorchFT is not installed."""
    if importlib.util.find_spec("torchft") is None:
        raise UserError(
            "lighthouse: torchft is not installed (it has no aarch64 wheel, and none for Python 3.14 or newer); use "
            'transport.kind = "hub" or Python 3.13 on x86-64, or set lighthouse.address to a Lighthouse elsewhere'
        )
