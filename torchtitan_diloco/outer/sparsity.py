"""How many values the top-k codecs keep. Does not import torch."""

CHUNK = 4096
"""Values from which a codec selects at a time."""
DEFAULT_DENSITY = 1 / 64
MULTIPLE = {"topk": 2, "topk_2bit": 8}
"""Codec -> the multiple to which it rounds the number of kept values, so that they fill whole bytes."""


def kept_per_chunk(codec: str, density: float) -> int:
    return MULTIPLE[codec] * max(1, round(density * CHUNK / MULTIPLE[codec]))
