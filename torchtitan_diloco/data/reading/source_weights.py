"""The weights of an island's sources and stages as numbers, which may follow the sources' sizes."""

from collections.abc import Sequence
from contextlib import suppress

from torchtitan_diloco.config.schema.diloco import BY_TOKENS, DataConfig
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.config.stages import stage_names, written_plan
from torchtitan_diloco.data.divided.index import is_divided, load_division, typical_part
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.mixing import Caps, Change, most_tokens, resolved
from torchtitan_diloco.outer.history.stages import Plan


def weights_of(
    sources: Sequence[DataSource], sequences: Sequence[int], temperature: float | None = None
) -> list[float]:
    """Return each source's weight before any cap, given the sizes of the whole corpora, which are equal at all sites.

    The weights that follow the sizes have a mean of 1, so that they fit beside written and amended ones. A
    ``temperature`` flattens them as in mT5 (Xue et al. 2021, arXiv:2010.11934), whose exponent is its inverse.
    """
    sizes: dict[int, float] = {i: size for i, size in enumerate(sequences) if sources[i].weight == BY_TOKENS}
    if temperature is not None:
        largest = max(sizes.values(), default=1)
        sizes = {i: (size / largest) ** (1 / temperature) for i, size in sizes.items()}
    total = sum(sizes.values())
    return [
        sizes[i] * len(sizes) / total if isinstance(source.weight, str) else source.weight
        for i, source in enumerate(sources)
    ]


def stored_sizes(config: RunConfig) -> list[int]:
    """Return the `stored_sequences` of each source whose size the weights depend on, and 1 for any other."""
    data = config.data
    return [
        stored_sequences(source.path, config.training.seq_len)
        if source.weight == BY_TOKENS or data.max_epochs
        else 1
        for source in data.sources
    ]


def are_weights_known(data: DataConfig, sequences: Sequence[int]) -> bool:
    """Return whether no weight follows a size that is given as 0."""
    pairs = zip(data.sources, sequences, strict=True)
    return all(
        size for source, size in pairs if source.weight == BY_TOKENS or (source.weight and data.max_epochs)
    )


def known_weights(config: RunConfig) -> list[float] | None:
    """Return the weights that a new run would begin with. None if they depend on a corpus that is not on this machine."""
    return estimated_weights(config) if are_weights_known(config.data, stored_sizes(config)) else None


def estimated_weights(config: RunConfig) -> list[float]:
    """Like `known_weights`, but takes the corpora to be of one size, and to have no cap, if any is unknown."""
    weights, caps = uncapped_weights(config)
    return list(caps.apply(weights).values())


def uncapped_weights(config: RunConfig) -> tuple[dict[str, float], Caps]:
    """Return the `estimated_weights` before the caps, and the caps, both by the sources' names in stages."""
    data = config.data
    names = stage_names(data.sources)
    sizes = stored_sizes(config)
    is_known = are_weights_known(data, sizes)
    weights = weights_of(data.sources, sizes if is_known else [1] * len(sizes), data.temperature)
    caps = Caps()
    if is_known and data.max_epochs:
        seq_len = config.training.seq_len
        limits = [
            most_tokens(training_sequences(size, data.held_out), seq_len, data.max_epochs) for size in sizes
        ]
        caps = Caps(dict(zip(names, limits, strict=True)), config.training.tokens or 0)
    return dict(zip(names, weights, strict=True)), caps


def plan_of(config: RunConfig) -> Plan:
    """Return the stages as islands exchange them, each with all its weights. See `estimated_weights` for unknown sizes."""
    plan = written_plan(config)
    if not any("listed" in stage for stage in plan):
        return plan
    weights, caps = uncapped_weights(config)
    return resolved(plan, [Change(0, caps.apply(weights))], caps)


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
