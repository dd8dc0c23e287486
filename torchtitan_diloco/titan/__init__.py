"""Extensions of TorchTitan's components, written for TorchTitan 0.5. `v04` and `v03` have the variants for older versions."""

import warnings

# TorchTitan 0.5 registers a class of attn-gym, which registers it too.
warnings.filterwarnings("ignore", ".*attn_gym.* is already registered as pytree node", UserWarning)
