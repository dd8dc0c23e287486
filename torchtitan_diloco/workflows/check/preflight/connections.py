"""Open test connections and explain connection failures."""

import errno
import socket
import time
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.listening import bracketed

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


def require_free_port(config: RunConfig, host: str = "127.0.0.1") -> None:
    """Raise UserError if ``island.port`` is unavailable or several local islands would share it."""
    port, islands = config.island.port, config.semi_sync.num_islands
    if not port or config.semi_sync.traits.standalone:
        return
    if islands > 1:
        raise UserError(
            f"island.port: is {port}, but the {islands} islands that `run` starts on this machine cannot share it; "
            "leave it out and each takes a free one"
        )
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)
        except OSError as error:
            why = "taken" if error.errno == errno.EADDRINUSE else f"unavailable ({error.strerror})"
            raise UserError(
                f"island.port: {port} is {why} on this machine; choose another, or 0 for a free one"
            ) from None
