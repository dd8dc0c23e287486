"""Train a grid of settings and seeds on this machine, and compare the results."""
