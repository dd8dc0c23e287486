"""The semi-synchronous algorithms."""
