"""The variants for TorchTitan 0.3, which has no training engine and no Grain loader."""
