"""Save and resume an island through TorchTitan's checkpoints, and start it from other weights."""
