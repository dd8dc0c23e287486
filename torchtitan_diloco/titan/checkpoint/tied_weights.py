"""Require that a tied model's stored output layer equals its embedding, which no header shows. Imports torch on use."""

import warnings
from collections.abc import Mapping
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.branch_point import SETTING
from torchtitan_diloco.titan.checkpoint.weight_files import Header

HEAD = "lm_head.weight"
ROWS = 4096
"""Rows that are compared at a time, since a login node has little memory."""


def require_equal_safetensors(folder: Path, stored: Mapping[str, Header], embedding: str) -> None:
    """Raise UserError if `HEAD` differs from ``embedding``."""
    from safetensors import SafetensorError, safe_open

    try:
        with (
            safe_open(stored[HEAD].file, "pt") as heads,
            safe_open(stored[embedding].file, "pt") as embeddings,
        ):
            first = heads.get_slice(HEAD)
            second = embeddings.get_slice(embedding)
            count = first.get_shape()[0]
            blocks = (slice(start, min(start + ROWS, count)) for start in range(0, count, ROWS))
            is_equal = first.get_shape() == second.get_shape() and all(
                first[rows].float().equal(second[rows].float()) for rows in blocks
            )
    except (OSError, SafetensorError) as error:
        raise UserError(f"{SETTING}: {folder} is damaged ({error}); copy it again") from error
    if not is_equal:
        raise _untied(str(folder), HEAD, embedding)


def require_equal_dcp(folder: str, stored: Mapping[str, Header], head: str, embedding: str) -> None:
    """Raise UserError if two tensors of a checkpoint in TorchTitan's format differ."""
    import torch
    import torch.distributed.checkpoint as dcp

    state = {name: torch.empty(stored[name].shape, dtype=torch.float32) for name in (head, embedding)}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="torch.distributed is")
        try:
            dcp.load(state, checkpoint_id=folder, no_dist=True)
        except dcp.CheckpointException as error:
            raise UserError(f"{SETTING}: {folder} is damaged; copy it again") from error
    if not state[head].equal(state[embedding]):
        raise _untied(folder, head, embedding)


def _untied(folder: str, head: str, embedding: str) -> UserError:
    return UserError(
        f"{SETTING}: the model ties its output layer to the embedding, but {head} in {folder} differs from "
        f"{embedding}; set model.tie_embeddings = false, and tie_word_embeddings in any config.json there"
    )
