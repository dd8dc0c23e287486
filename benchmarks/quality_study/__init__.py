"""Held-out loss of merge rules and outer settings on a tiny transformer. See docs/measurements.md."""
