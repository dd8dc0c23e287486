"""TCP ports for programs that are told one before they listen."""

import secrets
import socket
from pathlib import Path

_LOWEST = 20_000  # below are those of jobs under Slurm, which take them by their numbers
_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_held: list[socket.socket] = []


def free_port() -> int:
    """A port that is free, and that no other process of tests is given until this one has ended.

    The kernel gives ports of a range of its own to connections and to whoever binds port 0, so these lie below it. They are
    held by a name in the abstract namespace of Unix sockets, which leaves no files and is gone with its process.
    """
    highest = int(_RANGE.read_text().split()[0])
    if highest < _LOWEST + 5_000:
        highest = 60_000  # a kernel that gives away nearly all of them
    for _ in range(1000):
        port = _LOWEST + secrets.randbelow(highest - _LOWEST)
        holder = socket.socket(socket.AF_UNIX)
        try:
            holder.bind(f"\0tests-port-{port}")
            with socket.socket() as probe:
                probe.bind(("", port))
        except OSError:
            holder.close()
            continue
        _held.append(holder)
        return port
    raise RuntimeError(f"no free port from {_LOWEST} to {highest}")
