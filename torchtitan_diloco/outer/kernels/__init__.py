"""CPU kernels and buffers for long flat tensors."""
