"""A simulated accelerator: CPU kernels behind CUDA's rules. See docs/reference/large-models.md."""
