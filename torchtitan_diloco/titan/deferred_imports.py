"""Put off the imports that TorchTitan makes at its start for features that most runs never use.

They are a quarter of a trainer's imports. While TorchTitan is imported, a stand-in takes the place of each such module, and
imports it at the first use. TorchTitan only calls the listed names, or has them in annotations.
"""

import importlib
import importlib.util
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from torchtitan_diloco.util.versions import installed

CHECKED_VERSION = "0.5.0"
"""Another release may derive from one of the names, so it gets no stand-ins."""
DEFERRED = {
    "openai": ("AsyncOpenAI",),
    "datasets": ("IterableDataset",),
    "datasets.distributed": ("split_dataset_by_node",),
    "attn_gym.linear.short_conv.cute": (
        "_ConfiguredShortConv",
        "_ShortConv",
        "causal_conv1d",
        "causal_conv1d_decode",
        "paged_causal_conv1d",
    ),
}
"""The modules, with the names that TorchTitan's imports take from each."""
IMPORTED_LATER = "torchtitan.models.common.attention.cp_gdn"
"""TorchTitan imports this to check any trainer's config, by when the stand-ins would be gone."""


class _StandIn(ModuleType):
    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # tools that walk all modules ask for these
            raise AttributeError(name)
        return getattr(_load(self.__name__), name)


def _load(name: str) -> ModuleType:
    _withdraw()
    return importlib.import_module(name)


def _withdraw() -> None:
    """Let every later import, and every later use of a stand-in, find the real module."""
    for name, members in DEFERRED.items():
        if isinstance(module := sys.modules.get(name), _StandIn):
            del sys.modules[name]
            for member in members:
                delattr(module, member)


def _forwarder(module: str, member: str) -> Callable[..., Any]:
    return lambda *arguments, **options: getattr(_load(module), member)(*arguments, **options)


@contextmanager
def deferring_imports() -> Iterator[None]:
    """Import TorchTitan within this context. A package that is missing or already imported gets no stand-in."""
    is_checked = installed("torchtitan") == CHECKED_VERSION
    packages = {name.partition(".")[0] for name in DEFERRED} - sys.modules.keys() if is_checked else ()
    specs = {package: importlib.util.find_spec(package) for package in packages}
    for name, members in DEFERRED.items():
        if spec := specs.get(name.partition(".")[0]):
            module = sys.modules[name] = _StandIn(name)
            module.__spec__ = spec if spec.name == name else None
            for member in members:
                setattr(module, member, _forwarder(name, member))
    try:
        yield
        if is_checked:
            importlib.import_module(IMPORTED_LATER)
    finally:
        _withdraw()
