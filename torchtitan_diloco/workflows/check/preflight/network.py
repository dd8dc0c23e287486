"""Check an island's outgoing and incoming connections."""

import time

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.net.reachability import needs_hub, needs_lighthouse
from torchtitan_diloco.outer.registry import SHIPPED, TRANSPORT
from torchtitan_diloco.workflows.check.preflight.gloo import gloo_probes
from torchtitan_diloco.workflows.check.preflight.hub import hub_probes
from torchtitan_diloco.workflows.check.preflight.node import is_first_node
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row, look
from torchtitan_diloco.workflows.check.preflight.spool import spool_probes

LIMIT_S = 8.0
"""Time limit for all network checks; the command stays under ten seconds including startup."""


def network_rows(config: RunConfig, run: RunConfig, wait_s: float = 0.0) -> list[Row]:
    """Check island ``config`` of ``run``, allowing ``wait_s`` extra seconds for the other islands' preflights."""
    return look(network_probes(config, run), time.monotonic() + LIMIT_S + wait_s)


def node_network_probes(config: RunConfig, run: RunConfig) -> list[Probe]:
    """Build the probes of this node. The first node makes an island's connections, unless each has a gateway."""
    if is_first_node():
        return network_probes(config, run)
    has_gateway = config.island.gateways != 1 and config.transport.traits.hub_http
    return hub_probes(config) if has_gateway else []


def network_probes(config: RunConfig, run: RunConfig) -> list[Probe]:
    if needs_lighthouse(config):
        return gloo_probes(config, run)
    if needs_hub(config) and not config.transport.traits.hub_link:
        return hub_probes(config) if config.transport.traits.hub_http else spool_probes(config)
    return [_nothing(config)]


def _nothing(config: RunConfig) -> Probe:
    method, kind = config.semi_sync.method, config.transport.kind
    if kind in SHIPPED[TRANSPORT] or config.semi_sync.traits.standalone:
        seen = f'no connections are needed with method "{method}" and transport "{kind}"'
    else:
        seen = f'the connections of the plug-in transport "{kind}" are not checked'
    row = Row("network", "out", "", "ok", seen)
    return Probe(row.name, row.way, row.place, "", lambda until: [row])
