"""Reserve TCP ports for programs that must be given a port before they listen."""

import secrets
import socket
from pathlib import Path

_LOWEST = 20_000  # Slurm jobs derive lower ports from their job ids
_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_held: list[socket.socket] = []


def free_port() -> int:
    """Return a free port, reserved against other test processes until this process exits.

    Ports lie below the ephemeral range, which the kernel uses for outgoing connections and port 0. A reservation is an
    abstract Unix socket, which leaves no file and is released when its process exits.
    """
    highest = int(_RANGE.read_text().split()[0])
    if highest < _LOWEST + 5_000:
        highest = 60_000  # the ephemeral range covers nearly all ports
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
