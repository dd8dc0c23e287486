"""Listening sockets, with errors that name the setting to change."""

import errno
import ipaddress
import socket
from urllib.parse import SplitResult

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.keepalive import keep_alive

FIRST_UNPRIVILEGED_PORT = 1024


def bind(host: str, port: int, setting: str = "") -> socket.socket:
    """Return a listening TCP socket. Port 0 selects a free port.

    Raises UserError naming the setting (by default the island's) if the address or port is unavailable.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    # Accepted connections inherit this. uvicorn sends headers and body separately, and Nagle's algorithm delays the body.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    keep_alive(sock)
    try:
        sock.bind((host, port))
        sock.listen(128)
    except OSError as error:
        sock.close()
        if not setting and error.errno == errno.EADDRNOTAVAIL:
            raise UserError(
                f"island.advertise = {host}: cannot listen on {host}:{port} ({error.strerror}); give an address of this "
                'machine, or if peers reach it only through NAT, use transport.kind = "hub"'
            ) from error
        setting = setting or (f"island.port = {port}" if port else f"island.advertise = {host}")
        is_privileged = isinstance(error, PermissionError) and 0 < port < FIRST_UNPRIVILEGED_PORT
        remedy = privileged_port_remedy(port) if is_privileged else "choose another"
        raise UserError(f"{setting}: cannot listen on {host}:{port} ({error.strerror}); {remedy}") from error
    return sock


def lacks_privilege(port: int) -> bool:
    """Return whether this process is not allowed to listen on a port, whether or not that is in use."""
    if not 0 < port < FIRST_UNPRIVILEGED_PORT:
        return False
    try:
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def privileged_port_remedy(port: int) -> str:
    return (
        f"only root may use ports below {FIRST_UNPRIVILEGED_PORT}, so choose a higher one, to which an administrator can "
        f"redirect port {port}, or have them set net.ipv4.ip_unprivileged_port_start = {port} in /etc/sysctl.d"
    )


def url_of(host: str, port: int, scheme: str = "http") -> str:
    return f"{scheme}://{bracketed(host)}:{port}"


def bracketed(host: str) -> str:
    """Return the host as it is written before a port: an IPv6 address is in brackets."""
    return f"[{host}]" if ":" in host else host


def port_of(url: SplitResult) -> int:
    """Return the port of an HTTP or HTTPS URL. Raises ValueError."""
    return url.port or (443 if url.scheme == "https" else 80)


def is_loopback(host: str) -> bool:
    """Return whether the host is a loopback address."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"
