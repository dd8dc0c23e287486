"""TorchTitan on the CPU: device shim, document-aware attention and settings that make sense without an accelerator.

Every public function is a no-op, as its return value indicates, if an accelerator is present.
"""

from torchtitan_diloco.titan.cpu.adapt import adapt_config, adapt_model
from torchtitan_diloco.titan.cpu.device import accelerator_present, install

__all__ = ["accelerator_present", "adapt_config", "adapt_model", "install"]
