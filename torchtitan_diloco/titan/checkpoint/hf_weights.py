"""Make TorchTitan load Hugging Face weights from the files and under the names that `match_safetensors` has chosen."""

import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

from torch.distributed.checkpoint.filesystem import FileSystem

from torchtitan_diloco.titan.checkpoint.initial_tensors import InitialWeights


class MatchedAdapter:
    """Wraps a model's state dict adapter for one load."""

    def __init__(self, adapter: Any, weights: InitialWeights) -> None:
        self._adapter = adapter
        self._weights = weights

    def to_hf(self, state_dict: dict[str, Any], **options: Any) -> dict[str, Any]:
        tensors = self._adapter.to_hf(state_dict, **options)
        return {self._weights.sources.get(name, name): tensor for name, tensor in tensors.items()}

    def from_hf(self, stored: dict[str, Any], **options: Any) -> Any:
        names = {source: name for name, source in self._weights.sources.items()}
        tensors = {names.get(source, source): tensor for source, tensor in stored.items()}
        return self._adapter.from_hf(tensors, **options)

    def get_hf_storage_reader(self, path: str, from_quantized: bool = False) -> Any:
        reader = self._adapter.get_hf_storage_reader(path, from_quantized)
        reader.fs = _ChosenFiles(self._weights.files)
        return reader


class _ChosenFiles(FileSystem):
    """Lists only the chosen files. PyTorch's reader takes every file that is listed, and the last copy of a tensor wins."""

    def __init__(self, files: Collection[Path]) -> None:
        self._files = files

    def ls(self, path: str | os.PathLike[str]) -> list[str]:
        return [str(file) for file in self._files]
