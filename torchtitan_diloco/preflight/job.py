"""What a node can tell on which an island is about to run."""

import os

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.preflight.network import network_probes
from torchtitan_diloco.preflight.node import node_probes
from torchtitan_diloco.preflight.paths import place_probes
from torchtitan_diloco.preflight.rows import Row, look


def is_first_node() -> bool:
    """Of the job: the one that talks to other islands."""
    return os.environ.get("SLURM_NODEID", "0") == "0"


def job_rows(config: RunConfig, run: RunConfig, until: float) -> list[Row]:
    """config: of this island, as it is of ``run``. until: the second (monotonic) at which it is over."""
    first = is_first_node()
    probes = [*node_probes(config, first), *place_probes(config)]
    if first:
        probes += network_probes(config, run)
    return look(probes, until)
