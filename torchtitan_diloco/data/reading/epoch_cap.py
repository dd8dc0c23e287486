"""How many tokens of a source a run may read under ``data.max_epochs``."""

from collections.abc import Mapping
from dataclasses import dataclass

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.source_weights import training_sequences
from torchtitan_diloco.outer.history.mixing import Caps

SPARE_SHARE = 0.02
"""The part of a source's epochs that the plan leaves unused, because a run ends a little after its budget."""
SPARE_SAMPLES = 8
"""Likewise, because each island reads a source only within a few samples of its share in each stage."""


@dataclass(frozen=True, slots=True)
class EpochCap:
    """The settings ``data.max_epochs``, ``data.held_out`` and ``training.seq_len``."""

    epochs: float | None = None
    held_out: float = 0.0
    seq_len: int = 1

    @classmethod
    def of(cls, config: RunConfig) -> "EpochCap":
        return cls(config.data.max_epochs, config.data.held_out, config.training.seq_len)

    def caps(self, sequences: Mapping[str, int], budget: int) -> Caps:
        """Return the caps of sources whose whole corpora have these ``sequences``. One of an unknown size, 0, has none."""
        tokens = {}
        for name, size in sequences.items():
            if samples := (self.epochs or 0) * training_sequences(size, self.held_out):
                tokens[name] = self.seq_len * max(samples / 2, (1 - SPARE_SHARE) * samples - SPARE_SAMPLES)
        return Caps(tokens, budget)
