"""Semi-synchronous algorithms, one per module."""
