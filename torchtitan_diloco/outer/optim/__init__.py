"""Outer optimizers and their learning-rate schedule."""
