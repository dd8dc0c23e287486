"""Fault kinds."""

from typing import Literal

Kind = Literal["kill", "freeze", "walltime", "meeting", "cut", "slow", "nan", "disk_full"]
"""Fault to inject:
    kill: SIGKILL to all processes of an island.
    freeze: SIGSTOP to its trainers.
    walltime: SIGTERM to its trainers, which save and exit.
    meeting: SIGKILL to the Lighthouse or hub.
    cut: Silently block traffic between an island and the hub.
    slow: Throttle that traffic.
    nan: Set one weight of an island to NaN.
    disk_full: Prevent an island's trainers from growing any file.
"""

EVERYBODY = ("meeting",)
NEED_HUB = ("cut", "slow")
"""Faults that act on the proxy between an island and the hub. Gloo islands connect directly and have no proxy."""
