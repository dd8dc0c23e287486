"""Load an export into a model that the user has built."""

from pathlib import Path
from typing import Any

from safetensors.torch import load_file
from torch import nn

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.util.versions import TITAN_03

if not TITAN_03:
    from torchtitan_diloco.titan.checkpoint.stored_format import StoredFormat, StoredState


def load_export(model: nn.Module, folder: str | Path) -> None:
    """Load the result of ``export --format safetensors`` into an unsharded TorchTitan model.

    An export has the separate projections of TorchTitan 0.3, which later versions fuse into ``wqkv`` and ``w13``.

    Raises:
        UserError: The folder's tensors are not those of the model.
    """
    weights: dict[str, Any] = {}
    for file in Path(folder).glob("*.safetensors"):
        weights |= load_file(file)
    target: Any = model if TITAN_03 else StoredState(model, StoredFormat([model]))
    if differing := sorted(weights.keys() ^ target.state_dict().keys()):
        raise UserError(
            f"{folder} is not an export of this model, because only one of them has {first_names(differing, 3)}; "
            "export with --format safetensors, and build the model from the run's config function"
        )
    target.load_state_dict(weights)
