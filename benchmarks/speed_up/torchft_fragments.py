"""Give TorchFT fragments as equal and as many as ours.

TorchTitan divides a model by layers. That yields 20 similar fragments of a large model, but only three of this one.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from torchtitan_diloco.outer.fragments import Fragment, TensorSpec, balanced


class RowFragment(nn.Module):
    """A module whose parameters share their memory with some rows of the model's ``weights``."""

    def __init__(self, fragment: Fragment, weights: Mapping[str, torch.Tensor]) -> None:
        super().__init__()
        self.pieces = fragment.pieces
        for number, piece in enumerate(self.pieces):
            rows = weights[piece.spec.name].detach()[piece.start : piece.stop]
            self.register_parameter(str(number), nn.Parameter(rows))


def row_fragments(weights: Mapping[str, torch.Tensor], count: int) -> list[nn.Module]:
    specs = [TensorSpec(name, tuple(tensor.shape), tensor.dtype) for name, tensor in weights.items()]
    return [RowFragment(fragment, weights) for fragment in balanced(specs, count)]


def anchors(weights: Mapping[str, torch.Tensor], fragments: Sequence[Any]) -> dict[str, torch.Tensor]:
    """Return the global value of each of the ``weights``, from the ``fragments`` of TorchFT's DiLoCo."""
    whole = {name: torch.empty_like(tensor) for name, tensor in weights.items()}
    for fragment in fragments:
        for number, piece in enumerate(fragment._model_fragment.pieces):
            whole[piece.spec.name][piece.start : piece.stop] = fragment.original_parameters[str(number)]
    return whole
