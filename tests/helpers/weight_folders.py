"""Write Hugging Face weights of any size that take no disk space."""

import json
import math
from collections.abc import Mapping
from pathlib import Path

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.workflows.check.warm_start import hf_tensors


def write_zeros(file: Path, shapes: Mapping[str, tuple[int, ...]]) -> None:
    """Write a sparse safetensors file of bfloat16 zeros."""
    entries = {}
    end = 0
    for name, shape in shapes.items():
        start = end
        end += 2 * math.prod(shape)
        entries[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}
    header = json.dumps(entries).encode()
    with open(file, "wb") as stream:
        stream.write(len(header).to_bytes(8, "little") + header)
        stream.truncate(8 + len(header) + end)


def add_weights(folder: Path) -> None:
    """Write the weights that the folder's config.json describes."""

    write_zeros(
        folder / "model.safetensors", hf_tensors(hf_config.shape_in(hf_config.model_settings(folder)))
    )
