"""Select the modules `settings` and `internals`, or their variants for TorchTitan 0.4. TorchTitan 0.3 needs neither."""

from typing import TYPE_CHECKING

from torchtitan_diloco.util.versions import TITAN_04

if TYPE_CHECKING or not TITAN_04:
    from torchtitan_diloco.titan import settings
    from torchtitan_diloco.titan.model import internals
else:
    from torchtitan_diloco.titan.v04 import internals, settings

__all__ = ["internals", "settings"]
