"""Keep the compiled layers of ``transformers`` within Dynamo's limit of graphs, beyond which a job would end."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
import torch._dynamo
from transformers import masking_utils

GRAPHS_PER_LAYER = 8
"""Dynamo's default for one function. It covers training, validation and other batch sizes."""


def allow_graphs(layers: int) -> None:
    """Give each layer a limit of its own. All share one function, but another window or RoPE needs other graphs."""
    config = torch._dynamo.config
    config.recompile_limit = max(config.recompile_limit, GRAPHS_PER_LAYER * layers)
    config.accumulated_recompile_limit = max(config.accumulated_recompile_limit, config.recompile_limit)


@contextmanager
def always_packed() -> Iterator[None]:
    """Give a batch without a document boundary the same kind of mask as any other, so that it needs no other graph.

    ``transformers`` has no option for that.
    """
    original = masking_utils.find_packed_sequence_indices

    def documents(position_ids: torch.Tensor) -> torch.Tensor:
        found = original(position_ids)
        return position_ids.new_zeros(position_ids.shape, dtype=torch.int64) if found is None else found

    masking_utils.find_packed_sequence_indices = documents
    try:
        yield
    finally:
        masking_utils.find_packed_sequence_indices = original
