"""The weights of an island's sources as numbers, which may follow the sources' sizes."""

from collections.abc import Sequence
from contextlib import suppress

from torchtitan_diloco.config.schema.diloco import BY_TOKENS
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.data.divided.index import is_divided, load_division, typical_part
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.errors import UserError


def weights_of(sources: Sequence[DataSource], sequences: Sequence[int]) -> list[float]:
    """Return each source's weight, given the sizes of the whole corpora, which are equal at all sites.

    The weights that follow the sizes have a mean of 1, so that they fit beside written and amended ones.
    """
    pairs = list(zip(sources, sequences, strict=True))
    sizes = [size for source, size in pairs if source.weight == BY_TOKENS]
    return [
        size * len(sizes) / sum(sizes) if isinstance(source.weight, str) else source.weight
        for source, size in pairs
    ]


def known_weights(config: RunConfig) -> list[float] | None:
    """Return the weights that a job would have. None if they depend on a corpus that is not on this machine."""
    sources = config.data.sources
    sizes = [
        stored_sequences(source.path, config.training.seq_len) if source.weight == BY_TOKENS else 1
        for source in sources
    ]
    return weights_if_known(sources, sizes)


def weights_if_known(sources: Sequence[DataSource], sequences: Sequence[int]) -> list[float] | None:
    """Like `weights_of`, but None if a weight follows a size that is given as 0."""
    pairs = zip(sources, sequences, strict=True)
    is_known = all(size for source, size in pairs if source.weight == BY_TOKENS)
    return weights_of(sources, sequences) if is_known else None


def estimated_weights(config: RunConfig) -> list[float]:
    """Like `known_weights`, but takes the corpora to be of one size if any is unknown."""
    sources = config.data.sources
    return known_weights(config) or weights_of(sources, [1] * len(sources))


def stored_sequences(path: str, seq_len: int) -> int:
    """Return the size of a corpus from its metadata, or 0 if it is not on this machine."""
    from torchtitan_diloco.data.tokens.listing import is_token_source  # slow: imports NumPy
    from torchtitan_diloco.data.tokens.reader import window_count
    from torchtitan_diloco.data.tokens.source import described_files

    if is_token_source(path):
        return window_count(sum(file.tokens for file in described_files(path)), seq_len)
    with suppress(UserError):
        if is_divided(path):
            return load_division(path).scaled(stored_sequences(typical_part(path), seq_len))
        return load_manifest(path).counts.tokens // seq_len
    return 0
