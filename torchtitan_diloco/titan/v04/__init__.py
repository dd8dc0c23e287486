"""The adapter for TorchTitan 0.4 and 0.5. `differences` has all that tells them apart."""
