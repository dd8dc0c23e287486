"""A simulated accelerator: CPU kernels behind CUDA's rules. It is compiled once into ``.simulator_cache``.

It detects:

- operators that mix devices, host tensors in device collectives, and the reverse;
- a thread that uses another rank's device;
- a CUDA graph that uses a replaced or freed tensor, or waits for the host during its capture;
- pinned memory that is read or changed during a copy;
- a transfer that does not wait for the streams that have used its device memory, and a use that does not wait for a
  transfer.

It does not cover GPU kernels and their numerics, NCCL, ``torch.compile``, other races between streams, memory limits or
speed.
"""
