"""Warn where a run will not read what its file seems to ask for."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from torchtitan_diloco.config.schema.diloco import BY_TOKENS
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stages import stage_names, written_plan
from torchtitan_diloco.data.reading.file_mixture import file_mixture
from torchtitan_diloco.data.reading.source_weights import stored_sequences, training_sequences
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.outer.history.mixing import Phase, PlannedMixture, Progress
from torchtitan_diloco.outer.history.weights import NAMED_SOURCES, fractions

CHANGED = 1e-3
"""The relative change of a source's part of a phase that is worth naming."""


def mixture_warnings(
    written: RunConfig, trained: RunConfig, adopted: PlannedMixture | None = None
) -> Iterator[Finding]:
    """Name the written weights that a cap changes, the sources that pass their caps, and those that get no sample.

    Args:
        written, trained: The file as it is, and as ``as_branch`` resolves it.
        adopted: The plan of a run that has begun, which replaces that of its file.
    """
    if not (trained.data.sources and trained.data.shared and trained.training.tokens):
        return
    planned = adopted or file_mixture(trained)
    budget = planned.caps.budget or trained.training.tokens
    phases = [phase for phase in planned.phases if phase.begin < budget]
    earlier = None
    for phase in phases:
        if earlier is None or phase.weights != earlier.weights:  # a stage may change only other settings
            yield from _changed_weights(phase, _written_names(written, phase.begin))
        earlier = phase
    own_tokens = Progress(planned.start.merged).after(phases, budget).read
    yield from _passed_caps(trained, planned.start, own_tokens)
    yield from _unsampled(phases, own_tokens, trained.training.seq_len)


def _written_names(config: RunConfig, tokens: int) -> set[str]:
    """Return the sources for which the file states a number or a share by this many merged tokens."""
    sources = zip(stage_names(config.data.sources), config.data.sources, strict=True)
    in_stages = (stage.weights for stage in written_plan(config) if stage.at_tokens <= tokens)
    return {name for name, source in sources if source.weight != BY_TOKENS}.union(*in_stages)


def _changed_weights(phase: Phase, names: Collection[str]) -> Iterator[Finding]:
    wanted = fractions(phase.wanted)
    given = fractions(phase.weights)
    changed = [
        name for name in wanted if name in names and abs(given[name] - wanted[name]) > CHANGED * wanted[name]
    ]
    changed.sort(key=lambda name: given[name] / wanted[name])
    if changed:
        shares = ", ".join(
            f"{name} {100 * given[name]:.3g}% instead of {100 * wanted[name]:.3g}%" for name in changed
        )
        yield Finding(
            f"data.max_epochs: from {phase.begin:,} tokens on, the cap gives {shares}",
            "to read the written weights, raise the cap or add data",
        )


def _passed_caps(config: RunConfig, origin: Progress, own_tokens: Mapping[str, float]) -> Iterator[Finding]:
    data = config.data
    seq_len = config.training.seq_len
    if not data.max_epochs:
        return
    passed = []
    for name, path in zip(stage_names(data.sources), data.paths, strict=True):
        size = training_sequences(stored_sequences(path, seq_len), data.held_out) * seq_len
        if size and own_tokens.get(name, 0) >= seq_len:
            epochs = (origin.read.get(name, 0) + own_tokens[name]) / size
            passed += [f"{name} for {epochs:.3g} epochs"] * (epochs > data.max_epochs)
    if passed:
        yield Finding(
            f"data.max_epochs: the sources that have weight cannot fill training.tokens in {data.max_epochs:g} epochs, "
            f"so the run reads {_some(passed)}{', with those of its origin' if origin.read else ''}",
            "shorten the run or the stages of these sources, or add data",
        )


def _unsampled(phases: Sequence[Phase], own_tokens: Mapping[str, float], seq_len: int) -> Iterator[Finding]:
    weighed = {name for phase in phases for name, weight in phase.weights.items() if weight}
    if names := [name for name, tokens in own_tokens.items() if name in weighed and tokens < seq_len]:
        yield Finding(
            f"data.sources: the weights give {_some(names)} less than one sample in the whole run",
            "raise such a weight or data.temperature, or set the weight to 0",
        )


def _some(items: Sequence[str]) -> str:
    more = f" and {len(items) - NAMED_SOURCES} more sources" if len(items) > NAMED_SOURCES else ""
    return ", ".join(items[:NAMED_SOURCES]) + more
