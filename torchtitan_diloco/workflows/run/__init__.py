"""Train islands on this machine: the launcher with its run folder, supervision and live table.

Three tools build on it: `chaos` injects faults, `sweep` trains a grid of settings, and `selftest` checks an installation.
"""
