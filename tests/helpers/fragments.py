"""Build a fragment's flat buffer from whole tensors."""

from collections.abc import Mapping

import torch

from torchtitan_diloco.outer.fragments import Fragment


def flatten(
    fragment: Fragment, tensors: Mapping[str, torch.Tensor], dtype: torch.dtype = torch.float32
) -> torch.Tensor:
    """The inverse of ``Fragment.views``: one new flat buffer from whole tensors by name."""
    flat = torch.empty(fragment.numel, dtype=dtype)
    for piece, view in fragment.views(flat):
        whole = tensors[piece.spec.name]
        view.copy_(whole[piece.start : piece.stop] if piece.spec.shape else whole)
    return flat
