"""What an island dials and what it listens on, tried out."""

import time

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.net.reachability import needs_hub, needs_lighthouse
from torchtitan_diloco.preflight.gloo import gloo_probes
from torchtitan_diloco.preflight.hub import hub_probes
from torchtitan_diloco.preflight.rows import Probe, Row, look
from torchtitan_diloco.preflight.spool import spool_probes

LIMIT_S = 8.0
"""For all of it; with the start of the command it stays below ten seconds."""


def network_rows(config: RunConfig, run: RunConfig, wait_s: float = 0.0) -> list[Row]:
    """config: of this island, as it is of ``run``. wait_s: how much longer other islands' preflights are waited for."""
    return look(network_probes(config, run), time.monotonic() + LIMIT_S + wait_s)


def network_probes(config: RunConfig, run: RunConfig) -> list[Probe]:
    if needs_lighthouse(config):
        return gloo_probes(config, run)
    if needs_hub(config):
        return hub_probes(config) if config.transport.traits.hub_http else spool_probes(config)
    return [_nothing(config)]


def _nothing(config: RunConfig) -> Probe:
    method, kind = config.semi_sync.method, config.transport.kind
    row = Row("network", "out", "", "ok", f'nothing is dialled with method "{method}" and transport "{kind}"')
    return Probe(row.name, row.way, row.place, "", lambda until: [row])
