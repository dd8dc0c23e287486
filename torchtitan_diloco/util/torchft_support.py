"""Tell whether the installed TorchFT can be used, without importing it.

Release 0.2.0 gives a process group its quorum through ``configure``. The nightly builds have ``reconfigure`` instead. Only
method ``sync`` uses either. The other methods need just the Lighthouse.
"""

import importlib.metadata
import importlib.util
import sys
from collections.abc import Collection
from itertools import product
from pathlib import Path

from torchtitan_diloco.errors import Finding, UserError

INTERFACES = ({"configure"}, {"get_reconfigure_handle", "reconfigure"})
"""The methods of ``torchft.process_group.ProcessGroup`` in each known interface."""
INSTALL = (
    'install TorchFT 0.2.0: `pip uninstall torchft-nightly; pip install --force-reinstall --no-deps "torchft==0.2.0"`, '
    "or build that version from source on aarch64 or Python 3.14"
)


def torchft_version() -> str | None:
    """Return the version that ``import torchft`` loads. The nightly builds are a distribution of another name."""
    spec = importlib.util.find_spec("torchft")
    beside = [str(Path(spec.origin).parents[1])] if spec and spec.origin else []
    for path, name in product(
        [beside, sys.path], ["torchft-nightly", "torchft"]
    ):  # an editable build is elsewhere
        for found in importlib.metadata.distributions(name=name, path=path):
            return found.version
    return None


def interface_problem(methods: Collection[str]) -> Finding | None:
    """Return an error unless these methods of TorchFT's process group include a known interface."""
    if any(interface.issubset(methods) for interface in INTERFACES):
        return None
    return unknown_interface("its process group has neither `configure` nor `reconfigure` with handles")


def unknown_interface(evidence: str) -> Finding:
    return Finding(
        f'semi_sync.method = "sync" does not know the interface of this TorchFT: {evidence}', INSTALL
    )


def import_failure(setting: str, error: ImportError) -> UserError:
    """Explain why ``setting`` cannot import TorchFT. One of its dependencies may be the cause."""
    remedy = INSTALL
    if (error.name or "").startswith("opentelemetry"):
        remedy = 'run `pip install "opentelemetry-sdk<1.46"`'
    return UserError(
        Finding(
            f"{setting} needs TorchFT, which cannot be imported ({error})",
            f"{remedy}; or change that setting",
        )
    )
