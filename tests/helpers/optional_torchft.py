"""TorchFT has no wheel for some Pythons and processors. The tests that need it skip there."""

from typing import Any

import pytest

from torchtitan_diloco.util.versions import has_torchft


def require_torchft() -> None:
    """Skip the test or module. All such skips come from this line, so pytest's summary has one line for them."""
    if not has_torchft():
        pytest.skip(
            "needs TorchFT, which has wheels only for Python 3.13 or older on x86-64", allow_module_level=True
        )


def lighthouse_server(**options: Any) -> Any:
    """Start TorchFT's ``LighthouseServer`` in this process, or skip the test."""
    require_torchft()
    from torchft.coordination import LighthouseServer

    return LighthouseServer(**options)
