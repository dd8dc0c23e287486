"""TCP keep-alive probes, which stop a firewall or NAT between two sites from forgetting an idle connection."""

import socket

IDLE_S = 15
"""Seconds before the first probe, and between probes. Some firewalls forget a connection after half a minute."""
PROBES = 40
"""Unanswered probes after which the connection ends. Ten minutes leave it to the callers' timeouts to end a wait."""


def keep_alive(sock: socket.socket) -> None:
    """Probe the connection while it is idle. The connections that a listening socket accepts inherit this."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):  # the system's default is two hours
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, IDLE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, IDLE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
