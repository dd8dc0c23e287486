"""Open test connections and explain connection failures."""

import socket
import time
from pathlib import Path

from torchtitan_diloco.listening import bracketed

CONNECT_S = 2.5
ANSWER_S = 2.5
Place = tuple[str, int]


def connect(place: Place, until: float) -> socket.socket:
    """Connect within CONNECT_S and before the deadline ``until``. Raises OSError."""
    seconds = max(0.1, min(CONNECT_S, until - time.monotonic()))
    sock = socket.create_connection(place, timeout=seconds)
    sock.settimeout(ANSWER_S)
    return sock


def why(error: BaseException) -> str:
    """Describe a connection failure."""
    if isinstance(error, TimeoutError):
        return "no answer: packets are dropped in transit"
    if isinstance(error, ConnectionRefusedError):
        return "refused: the host is reachable, but nothing listens at that port"
    if isinstance(error, socket.gaierror):
        return "the name does not resolve here"
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    return str(error) or type(error).__name__


def written(place: Place) -> str:
    host, port = place
    return f"{bracketed(host)}:{port}"


def ephemeral() -> str:
    """Return this machine's ephemeral port range."""
    try:
        low, high = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()
    except (OSError, ValueError):
        return "1024-65535"
    return f"{low}-{high}"
