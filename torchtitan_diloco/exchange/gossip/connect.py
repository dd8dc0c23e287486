"""Open the mailbox that ``transport.kind`` selects."""

from collections.abc import Callable

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.gossip.mailbox import Mailbox
from torchtitan_diloco.net.inbox import Status


def open_mailbox(
    island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig,
    status: Status, run_id: str, awake: Callable[[], bool],
) -> Mailbox:  # fmt: skip
    """Raises UserError if the route is not configured or cannot start."""
    from torchtitan_diloco.exchange.gossip.relay import RelayMailbox
    from torchtitan_diloco.exchange.gossip.remote import DirectMailbox
    from torchtitan_diloco.exchange.hub_client.transport import HubTransport

    if transport.traits.hub_http:
        if not transport.urls:
            raise UserError(
                "transport.urls is empty: start `torchtitan-diloco hub serve` and give its address"
            )
        offline_s = island.offline_timeout_s
        offline_s = HubTransport.offline_timeout_s if offline_s is None else offline_s
        return RelayMailbox(lighthouse, transport, status, run_id, awake, offline_s)
    if not lighthouse.address:
        raise UserError(
            "lighthouse.address is empty: start `torchtitan-diloco lighthouse` and give its address"
        )
    return DirectMailbox(island, lighthouse, transport, status, run_id, awake)
