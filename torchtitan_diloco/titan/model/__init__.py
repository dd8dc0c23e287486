"""Build, describe and score TorchTitan's models."""
