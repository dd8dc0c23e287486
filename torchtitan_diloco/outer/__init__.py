"""The pure part of semi-synchronous training: fragments, slots, merge rules, outer optimizers, quorum and digests.

Nothing here uses torch.distributed, TorchTitan, sockets or clocks, so production, the in-memory harness and the planner run
the same code.
"""
