"""The ``sync`` baseline: all-reduce gradients across islands at every step."""
