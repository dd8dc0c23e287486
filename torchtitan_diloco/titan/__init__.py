"""Extensions of TorchTitan's components, written for TorchTitan 0.5. `v04` and `v03` have the variants for older versions."""
