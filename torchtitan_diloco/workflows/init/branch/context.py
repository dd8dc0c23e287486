"""Give a branch longer sequences, and adapt the settings that depend on their length."""

import math

from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.data.divided.index import typical_part
from torchtitan_diloco.data.reading.branches import recorded_corpora
from torchtitan_diloco.data.tokens.listing import is_token_source
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.workflows.check.model import ModelFacts
from torchtitan_diloco.workflows.init.branch.document import BranchDraft
from torchtitan_diloco.workflows.init.branch.mixture import SOURCES

FEWEST_SEQUENCES = 2
"""A source needs one sequence to train on, and one to hold out."""


def lengthen_sequences(draft: BranchDraft, point: BranchPoint, length: int) -> None:
    """Let the branch join the rows of the run's corpora, with as many tokens in a batch as before. Raises UserError."""
    before = draft.run.training.seq_len
    if length <= before:
        raise UserError(f"--seq-len {length}: give more than the run's {before}, or leave it out")
    _join_rows(draft, length)
    _require_sequences(draft, point, length)
    draft.replace("training.seq_len", length)
    draft.remarks.append(
        f"Its sequences have {length:,} tokens. It keeps the run's held-out text, and first reads the sequences with "
        "the most unread text."
    )
    _extend_model(draft, length)
    _shrink_batches(draft, length // before)
    _shrink_validation(draft, before, length)


def _join_rows(draft: BranchDraft, length: int) -> None:
    """Give each prepared source the length of its rows."""
    for table, config in draft.written(SOURCES):
        for written in table["sources"]:
            if is_token_source(typical_part(written["path"])):  # these are cut as they are read
                continue
            if not isinstance(written.get("seq_len"), int):
                written["seq_len"] = config.training.seq_len
            if length % written["seq_len"]:
                raise UserError(
                    f"--seq-len {length}: {written['path']} is prepared in rows of {written['seq_len']} tokens; give a "
                    "multiple of that"
                )


def _require_sequences(draft: BranchDraft, point: BranchPoint, length: int) -> None:
    """Remove the unread sources that are too short. Raises UserError for any other such source.

    The origin records the sizes, so the corpora need not be here.
    """
    for table, config in draft.written(SOURCES):
        corpora = recorded_corpora(point, config.data.paths)
        sizes = {
            draft.as_written(path): one["sequences"] * config.training.seq_len
            for path, one in corpora.items()
        }
        for written in list(table["sources"]):
            tokens = sizes.get(written["path"], math.inf)
            if tokens >= FEWEST_SEQUENCES * length:
                continue
            if written.get("weight") != 0 or draft.get("stages"):
                raise UserError(
                    f"--seq-len {length}: {written['path']} has only {tokens:,} tokens; give at most half of that, or "
                    "leave the source out of a cooldown with --weights"
                )
            table["sources"].remove(written)


def _extend_model(draft: BranchDraft, length: int) -> None:
    """Raise the context length of a model that takes a custom shape. `validate` refuses any other that is too short."""
    shape = ModelFacts(draft.run).shape()
    if shape and shape.name and not shape.experts and 0 < shape.max_seq_len < length:
        draft.replace("model.max_seq_len", length)
        draft.remarks.append(
            f"It raises the model's context length from {shape.max_seq_len:,}. Consider a higher model.rope_theta."
        )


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


def _shrink_validation(draft: BranchDraft, before: int, length: int) -> None:
    """Let a validation score as many tokens as in the run. ``validation.steps`` follows the batches."""
    key = "validation.sequences"
    views = [draft.run, *(for_island(draft.run, island) for island in draft.run.table_ids)]
    if all(view.validation.sequences for view in views):  # it may be a default
        draft.put(key, draft.run.validation.sequences)
    draft.change(key, lambda count: -(-count * before // length))
