"""Checks that an island runs before using GPUs. Each returns rows with an observation and a remedy."""
