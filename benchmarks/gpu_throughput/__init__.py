"""The tokens per second of plain TorchTitan, stock TorchFT and this package on one model. See ``__main__``."""
