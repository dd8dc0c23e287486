"""The island side of Decoupled DiLoCo. The hub side is ``hub/core/rounds.py``."""
