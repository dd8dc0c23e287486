"""Leaderless commit protocol between islands, free of I/O."""
