"""The rows of `preflight` for the connections of an island's first node."""

import time

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.workflows.check.preflight.purposes import node_network_probes
from torchtitan_diloco.workflows.check.preflight.rows import Row, look


def network_rows(config: RunConfig, run: RunConfig, limit_s: float = 8.0) -> list[Row]:
    return look(node_network_probes(config, run), time.monotonic() + limit_s)
