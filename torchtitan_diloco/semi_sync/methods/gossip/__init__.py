"""Factored Gossip DiLoCo. ``method`` holds the algorithm."""
