"""Choose how the islands divide the data of a loader that job.base brings."""

import math

from torchtitan_diloco.config.schema.catalog import unknown_base
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base

SETTING = "data.loader_ranks"


def needs_parts(config: RunConfig) -> bool:
    """Return whether the islands would read the same data from the loader of job.base, unless it is told their parts."""
    is_shared = config.data.shared and config.semi_sync.num_islands > 1 and not config.data.sources
    if not (is_shared and is_user_base(config.job.base)) or unknown_base(config):
        return False
    from torchtitan_diloco.titan.generate_catalog import has_unsplit_loader  # slow: imports torch

    return has_unsplit_loader(config)


def written_ranks(config: RunConfig) -> int:
    """Return the data-parallel ranks of the largest island whose size the file gives, or 0 if it gives none."""
    of_every_island = (config.slurm.nodes or 1) * (config.slurm.ranks or 0)
    ranks = max((table.nodes * (table.ranks or 0) for table in config.islands), default=of_every_island)
    degrees = config.parallelism
    copies = degrees.tensor_parallel_degree * degrees.pipeline_parallel_degree
    copies *= degrees.context_parallel_degree
    return math.ceil(ranks / copies)
