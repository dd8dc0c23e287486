"""Train one model with TorchTitan across several clusters joined by slow links."""

from torchtitan_diloco import _compat

__version__ = "1.0.0"

_compat.install()
