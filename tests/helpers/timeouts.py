"""The time limit for anything that a test expects to happen."""

HANG_S = 300
"""Reached only by a hang, even on a busy machine. Use it for subprocesses, joins and polling loops."""
