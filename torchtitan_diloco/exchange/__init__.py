"""Communication between islands: the slot protocol, its transports, and healing."""

from importlib import import_module

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.exchange.transport import (
    MakeTransport,
    Merge,
    Transport,
    transport_class,
)


def find_transport(kind: str) -> MakeTransport:
    """Return the factory of the named transport. Raises UserError, listing what is registered, when it is unknown."""
    for module in ("gloo.transport", "hub_client.transport", "hub_client.spool", "memory"):
        import_module(f"{__name__}.{module}")  # registers the transport
    return transport_class(kind)


def make_transport(
    island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig, merge: Merge
) -> Transport:
    """Build the transport that ``[transport] kind`` names. Raises UserError when it is unknown or cannot start."""
    return find_transport(transport.kind)(island, lighthouse, transport, merge)
