"""Two text domains as character tokens, split into training and held-out samples."""

import gzip
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from torchtitan_diloco import assets
from torchtitan_diloco.errors import UserError

KJV = Path(assets.__file__).parent / "kjv" / "kjv.txt.gz"
VOCABULARY = 96  # printable ASCII, and one token for all other bytes
HELD_OUT = 2048  # samples per domain


@dataclass(frozen=True)
class Domain:
    """Disjoint windows of a text, each a row of ``seq_len + 1`` tokens."""

    training: np.ndarray
    held_out: np.ndarray


def read_domain(path: Path, seq_len: int) -> Domain:
    """Read gzipped text, without repeated whitespace and the source tag of each dictionary entry."""
    text = re.sub(rb"\s+", b" ", gzip.decompress(path.read_bytes()).replace(b"[1913 Webster]", b""))
    tokens = np.minimum(np.frombuffer(text, np.uint8) - ord(" "), VOCABULARY - 1)
    rows = tokens[: len(tokens) - len(tokens) % (seq_len + 1)].reshape(-1, seq_len + 1)
    rows = rows[np.random.default_rng(0).permutation(len(rows))]
    return Domain(rows[HELD_OUT:], rows[:HELD_OUT])


def batches(domains: Sequence[Domain], steps: int, batch: int, seed: int) -> torch.Tensor:
    """Draw [steps, batch, seq_len + 1] tokens without replacement. Each domain fills an equal, contiguous part of a batch."""
    generator, shape = np.random.default_rng(seed), (steps, batch // len(domains))
    if any(len(domain.training) < shape[0] * shape[1] for domain in domains):
        raise UserError("the run would repeat text; lower --steps, --batch or --seq-len")
    parts = [generator.choice(domain.training, shape, replace=False) for domain in domains]
    return torch.from_numpy(np.concatenate(parts, axis=1))
