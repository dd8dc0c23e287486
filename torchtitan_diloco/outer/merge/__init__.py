"""Merge the islands' pseudo-gradients into one."""
