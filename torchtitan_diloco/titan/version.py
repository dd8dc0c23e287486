"""The installed versions of TorchTitan and PyTorch, found without importing either."""

import importlib.metadata
import re

from torchtitan_diloco.errors import UserError

INSTALL_03 = 'pip install "torchtitan==0.3.*"'
INSTALL_04 = 'pip install "torchtitan==0.4.*" "torch==2.16.*"'

MINIMUM_TORCH: dict[tuple[int, ...], tuple[int, ...]] = {(0, 3): (2, 14), (0, 4): (2, 15)}
"""By supported TorchTitan series. TorchTitan itself declares no requirement."""


def installed(package: str) -> str:
    """Return a package's version, or "" if it has no metadata."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


def _series(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


V04 = _series(installed("torchtitan")) >= (0, 4)


def pair_problem(torchtitan: str, torch: str) -> str:
    """Return one line with the remedy if these versions cannot work together, else "". Unknown versions pass."""
    if not (torchtitan and torch):
        return ""
    minimum = MINIMUM_TORCH.get(_series(torchtitan))
    if minimum is None:
        return f"TorchTitan {torchtitan} is not supported; run `{INSTALL_03}` or `{INSTALL_04}`"
    if _series(torch) >= minimum:
        return ""
    keep = f", or keep this torch with `{INSTALL_03}`" if _series(torch) >= MINIMUM_TORCH[0, 3] else ""
    return (
        f'TorchTitan {torchtitan} does not work with torch {torch}; run `pip install "torch==2.16.*"`{keep}'
    )


def require_supported_pair() -> None:
    """Raise UserError if the installed TorchTitan and PyTorch cannot work together."""
    if problem := pair_problem(installed("torchtitan"), installed("torch")):
        raise UserError(problem)


def needs_03(setting: str, remedy: str) -> str:
    """Return the error message for a setting that only TorchTitan 0.3 supports."""
    return f"{setting}: not supported with TorchTitan 0.4; {remedy}, or run `{INSTALL_03}`"
