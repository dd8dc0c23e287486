"""The variants for TorchTitan 0.4 of the two modules that differ. `titan.installed` selects them."""
