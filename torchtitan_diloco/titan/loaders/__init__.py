"""The data loaders that an island gives to TorchTitan's trainer."""
