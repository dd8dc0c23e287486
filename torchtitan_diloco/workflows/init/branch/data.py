"""Give a branch its mixture and its sequence length."""

import math
from collections import Counter
from collections.abc import Sequence
from difflib import get_close_matches
from typing import NamedTuple

from torchtitan_diloco.config.parsing.reader import for_island, island_configs
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stages import stage_names
from torchtitan_diloco.data.reading.branches import recorded_corpora, recorded_names
from torchtitan_diloco.data.reading.source_weights import estimated_weights, training_sequences
from torchtitan_diloco.data.tokens.listing import is_token_source
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.amendments import WEIGHTS
from torchtitan_diloco.outer.history.stages import describe_weights
from torchtitan_diloco.outer.samples.assignment import split
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.store.model_record import CORPORA
from torchtitan_diloco.workflows.check.stored_run import weights_at
from torchtitan_diloco.workflows.init.branch.document import BranchDraft

SOURCES = "data.sources"


def set_mixture(draft: BranchDraft, point: BranchPoint, given: str | None) -> None:
    """Write the ``given`` weights, or else those in effect at the origin, and remove the stages. Raises UserError."""
    draft.drop("stages")
    view = _recording_island(draft.run, point)
    if not (view.data.sources and view.data.shared):  # each island inherits the weights of its own sources
        if given is not None:
            raise UserError(
                f"--weights: the islands do not share [[{SOURCES}]]; leave it out, and edit the branch's file"
            )
        return
    names = stage_names(view.data.sources)
    weights = weights_at(view, point) if given is None else _parsed(given, names)
    if weights is None:
        raise UserError(
            f"{SOURCES}: the file lacks a source of the origin's mixture; add it, or give --weights"
        )
    is_configured = given is None and WEIGHTS not in point.amended()
    by_name = dict(zip(names, weights, strict=True))
    for table, config in list(draft.written(SOURCES)):
        own_names = stage_names(config.data.sources)
        # Sites may keep the same corpora under other names, in the same order.
        own = [by_name[name] for name in own_names] if by_name.keys() >= set(own_names) else weights
        if len(own) != len(own_names):
            raise UserError(f"{SOURCES}: the islands list different sources; give all of them the same ones")
        # A source that was only listed for a later stage need not be at the sites.
        table["sources"] = [
            written if is_configured else written | {"weight": weight}
            for written, source, weight in zip(table["sources"], config.data.sources, own, strict=True)
            if weight or source.weight
        ]
    if not is_configured:  # the weights already include what these keys have done
        draft.drop("data.temperature")
        draft.drop("data.max_epochs")
    if WEIGHTS in point.amended():
        draft.put("checkpoint.initial_load_mixture", False)
    draft.weights = weights
    read = {name: weight for name, weight in by_name.items() if weight}
    draft.remarks.append(f"It trains on {describe_weights(read)}.")


def note_dropped_cap(draft: BranchDraft, point: BranchPoint, branch: RunConfig) -> None:
    """Say that the run's ``data.max_epochs`` does not hold for the ``branch``, and which sources will pass it."""
    cap = draft.run.data.max_epochs
    if not (cap and draft.weights) or branch.data.max_epochs:
        return
    view = _recording_island(draft.run, point)
    tokens = branch.training.cooldown_tokens or (branch.training.tokens or 0) - (point.merged_tokens() or 0)
    reads = _reads(point, view)
    passing = []
    for name, path, weight in zip(
        stage_names(view.data.sources), view.data.paths, draft.weights, strict=True
    ):
        if weight and path in reads:
            added = tokens * weight / sum(draft.weights) / view.training.seq_len
            epochs = (reads[path].sequences + added) / reads[path].per_epoch
            if epochs > cap:
                passing.append(f"{name} has about {epochs:.3g} epochs")
    remark = f"These weights stay as they are, so a source can pass the run's data.max_epochs of {cap:g}."
    if passing:
        remark += f" By the branch's end, {', '.join(passing)}. Lower such a weight with --weights."
    draft.remarks.append(remark)


def _recording_island(run: RunConfig, point: BranchPoint) -> RunConfig:
    """Return the settings of the island whose paths the origin records most of."""
    recorded = point.settings().get(CORPORA, {})
    return max(island_configs(run), key=lambda view: sum(path in recorded for path in view.data.paths))


def _parsed(given: str, names: Sequence[str]) -> list[float]:
    """Parse a number for each source, or NAME=WEIGHT for those that are read."""
    form = f"give NAME=WEIGHT,... or a number for each of {', '.join(names)}, with at least one above 0"
    items = [item.rpartition("=") for item in given.split(",")]
    keys = [name.strip() for name, _, _ in items]
    if not any(keys) and len(keys) == len(names):
        keys = list(names)
    try:
        numbers = [float(number) for _, _, number in items]
    except ValueError:
        numbers = []
    if not (all(keys) and any(numbers) and all(0 <= number < math.inf for number in numbers)):
        raise UserError(f"--weights {given}: {form}")
    for key, count in Counter(keys).items():
        if key not in names:
            similar = get_close_matches(key, names, n=1)
            remedy = f"did you mean {similar[0]}?" if similar else f"the sources are {', '.join(names)}"
            raise UserError(f"--weights: the run has no source {key}; {remedy}")
        if count > 1:
            raise UserError(f"--weights: {key} is given twice; keep one of its weights")
    weights = dict(zip(keys, numbers, strict=True))
    return [weights.get(name, 0.0) for name in names]


def lengthen_sequences(draft: BranchDraft, point: BranchPoint, length: int) -> None:
    """Let the branch join the rows of the run's corpora, with as many tokens in a batch as before. Raises UserError."""
    before = draft.run.training.seq_len
    if length <= before:
        raise UserError(f"--seq-len {length}: give more than the run's {before}, or leave it out")
    for table, config in draft.written(SOURCES):
        for written in table["sources"]:
            if is_token_source(written["path"]):  # these are cut as they are read
                continue
            if not isinstance(written.get("seq_len"), int):
                written["seq_len"] = config.training.seq_len
            if length % written["seq_len"]:
                raise UserError(
                    f"--seq-len {length}: {written['path']} is prepared in rows of {written['seq_len']} tokens; give a "
                    "multiple of that"
                )
    draft.drop("training.seq_len")
    draft.put("training.seq_len", length)
    _shrink_batches(draft, length // before)
    draft.remarks.append(f"Its sequences have {length:,} tokens. {_describe_repeats(draft, point)}".strip())


def _shrink_batches(draft: BranchDraft, factor: int) -> None:
    """Divide all batches by one number, so that the islands' shares and their accumulation stay as they are."""
    views = [draft.run, *(for_island(draft.run, island) for island in draft.run.table_ids)]
    divisor = math.gcd(factor, *(view.training.local_batch_size for view in views))
    draft.put("training.local_batch_size", draft.run.training.local_batch_size)
    for key in ("training.local_batch_size", "training.global_batch_size"):
        draft.change(key, lambda size: size // divisor if size > 0 else size)
    if divisor < factor:
        draft.remarks.append(
            f"A rank's batch has {factor // divisor} times the tokens of the run's; check its memory with `plan`."
        )


def _describe_repeats(draft: BranchDraft, point: BranchPoint) -> str:
    """Longer sequences come in another order, so each source repeats the share of it that the run has read."""
    view = _recording_island(draft.run, point)
    epochs = {path: read.sequences / read.per_epoch for path, read in _reads(point, view).items()}
    weights = draft.weights or estimated_weights(view)
    if not (epochs and any(weights)):
        return ""
    repeated = [min(1.0, epochs.get(path, 0.0)) for path in view.data.paths]
    share = math.sumprod(weights, repeated) / sum(weights)
    return f"They get a new order, so the run has already trained on about {share:.0%} of their text."


class _Read(NamedTuple):
    """The ``sequences`` that a run has read of a source, whose training part has ``per_epoch`` of them."""

    sequences: int
    per_epoch: int


def _reads(point: BranchPoint, view: RunConfig) -> dict[str, _Read]:
    """Return, by path, what the run has read of each of an island's sources that the origin records."""
    settings = point.settings()
    positions, _ = point.positions() or ({}, {})
    read = Counter[str]()
    for stream, position in positions.items():
        read[split(stream)[0]] += position
    corpora = recorded_corpora(point, view.data.paths)
    return {
        path: _Read(read[name], training_sequences(corpora[path]["sequences"], settings["data"]["held_out"]))
        for path, name in recorded_names(point, view.data.paths).items()
    }
