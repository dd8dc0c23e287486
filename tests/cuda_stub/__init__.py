"""A stub of the CUDA driver, on which the CUDA build of PyTorch runs without a GPU. It computes no values.

One preloaded library replaces the driver, the runtime, cuBLAS and NCCL. PyTorch's allocators, ProcessGroupNCCL, FSDP,
FlexAttention, Inductor, Triton and ptxas are the real ones. A function that ``csrc`` lacks reaches NVIDIA's library,
and fails there for want of a driver.

README.md beside this file says what the tests on it show, and what they cannot.
"""
