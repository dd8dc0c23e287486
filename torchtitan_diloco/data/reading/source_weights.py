"""The weights that an island's file gives its sources before any cap, which may follow the sources' sizes."""

from collections.abc import Sequence
from contextlib import suppress

from torchtitan_diloco.config.schema.diloco import BY_TOKENS, DataConfig
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.data.divided.index import is_divided, load_division, typical_part
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.weights import Weight, as_numbers


def wanted_weights_of(
    sources: Sequence[DataSource], sequences: Sequence[int], temperature: float | None = None
) -> list[Weight]:
    """Return each source's number or share, given the sizes of the whole corpora, which are equal at all sites.

    The weights that follow the sizes have a mean of 1, so that they fit beside written and amended ones. A
    ``temperature`` flattens them as in mT5 (Xue et al. 2021, arXiv:2010.11934), whose exponent is its inverse.
    """
    sizes: dict[int, float] = {i: size for i, size in enumerate(sequences) if sources[i].weight == BY_TOKENS}
    if temperature is not None:
        largest = max(sizes.values(), default=1)
        sizes = {i: (size / largest) ** (1 / temperature) for i, size in sizes.items()}
    total = sum(sizes.values())
    return [
        sizes[i] * len(sizes) / total if i in sizes else source.weight for i, source in enumerate(sources)
    ]


def weights_of(
    sources: Sequence[DataSource], sequences: Sequence[int], temperature: float | None = None
) -> list[float]:
    """Return the `wanted_weights_of` as numbers."""
    wanted = wanted_weights_of(sources, sequences, temperature)
    return list(as_numbers(dict(enumerate(wanted))).values())


def written_held_out_weights(sources: Sequence[DataSource]) -> list[float] | None:
    """Return each source's ``held_out_weight``, or None if the mean held-out loss goes by their `weights_of`."""
    if all(source.held_out_weight is None for source in sources):
        return None
    return [source.held_out_weight or 0.0 for source in sources]


def held_out_weights(
    sources: Sequence[DataSource], sequences: Sequence[int], temperature: float | None = None
) -> list[float]:
    """Return each source's weight in the mean held-out loss. The arguments are those of `weights_of`."""
    return written_held_out_weights(sources) or weights_of(sources, sequences, temperature)


def stored_sizes(config: RunConfig) -> list[int]:
    """Return the `stored_sequences` of each source that is weighed by its size. All count as 1 if one is unknown."""
    data = config.data
    sizes = [
        stored_sequences(source.path, config.training.seq_len) if source.weight == BY_TOKENS else 1
        for source in data.sources
    ]
    return sizes if all(sizes) else [1] * len(sizes)


def are_weights_known(data: DataConfig, sequences: Sequence[int]) -> bool:
    """Return whether no weight follows a size that is given as 0."""
    pairs = zip(data.sources, sequences, strict=True)
    return all(
        size for source, size in pairs if source.weight == BY_TOKENS or (source.weight and data.max_epochs)
    )


def estimated_weights(config: RunConfig) -> list[float]:
    """Return the `weights_of` a file's sources. They are taken to be of one size if a corpus is not on this machine."""
    return weights_of(config.data.sources, stored_sizes(config), config.data.temperature)


def held_out_count(size: int, share: float) -> int:
    return max(1, round(share * size)) if share else 0


def training_sequences(size: int, held_out: float) -> int:
    """Return the sequences that are not held out of a corpus of this ``size``."""
    return max(0, size - held_out_count(size, held_out))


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
