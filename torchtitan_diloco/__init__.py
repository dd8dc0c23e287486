"""Train one model with TorchTitan across several clusters joined by slow links."""

from torchtitan_diloco import _compat

__version__ = "0.9.0"

_compat.install()
