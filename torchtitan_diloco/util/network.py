"""Network addresses and sockets: choose an address that peers can reach, listen on it, and describe a failed connection.

No address is guessed from the host name. Errors name the setting to change.
"""

import errno
import ipaddress
import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, urlsplit

import psutil

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.files import write_whole

KEEP_ALIVE_IDLE_S = 15
"""Seconds before the first keep-alive probe, and between probes. Some firewalls forget a connection after half a minute."""
KEEP_ALIVE_PROBES = 40
"""Unanswered probes after which the connection ends. Ten minutes leave it to the callers' timeouts to end a wait."""

FIRST_UNPRIVILEGED_PORT = 1024


def url_of(host: str, port: int, scheme: str = "http") -> str:
    return f"{scheme}://{bracketed(host)}:{port}"


def bracketed(host: str) -> str:
    """Return the host as it is written before a port: an IPv6 address is in brackets."""
    return f"[{host}]" if ":" in host else host


def port_of(url: SplitResult) -> int:
    """Return the port of an HTTP or HTTPS URL. Raises ValueError."""
    return url.port or (443 if url.scheme == "https" else 80)


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def split_address(address: str) -> SplitResult:
    """Split a URL or HOST:PORT. Raises ValueError."""
    return urlsplit(address if "//" in address else f"http://{address}")


def advertised(setting: str, lighthouse: str) -> str:
    """Resolve ``island.advertise`` to an address.

    The setting is an address, an interface name, or empty for the local address that routes to the Lighthouse.
    That address has the family that the system prefers.

    Raises UserError if it is none of these, or is a loopback address while the Lighthouse is remote.
    """
    if not setting:
        return route_to(lighthouse)
    if setting[0] in "^=!" or "," in setting:
        raise UserError(
            f"island.advertise = {setting}: NCCL's syntax for choosing among interfaces is not supported; name one "
            "interface, or an address"
        )
    interfaces = psutil.net_if_addrs()
    host = _address_of(setting, interfaces[setting]) if setting in interfaces else setting
    try:
        addresses = {str(entry[4][0]) for entry in socket.getaddrinfo(host, None)}
    except OSError as error:
        known = ", ".join(sorted(interfaces))
        raise UserError(
            f"island.advertise = {setting}: neither an interface of this machine ({known}) nor a name that resolves here "
            f"({error}); give an address that peers can connect to"
        ) from error
    if all(_is_loopback_ip(address) for address in addresses):
        _require_one_host(f"island.advertise = {setting}", lighthouse)
    return host


def _address_of(name: str, found: Iterable[Any]) -> str:
    """Return an interface's address, preferring IPv4 and excluding link-local addresses."""
    for family in (socket.AF_INET, socket.AF_INET6):
        for entry in found:
            if entry.family == family and not ipaddress.ip_address(entry.address.split("%")[0]).is_link_local:
                return str(entry.address)
    raise UserError(f"island.advertise = {name}: this interface has no address that peers can connect to")


def _require_one_host(setting: str, lighthouse: str) -> None:
    if not resolves_to_loopback(split_address(lighthouse).hostname or ""):
        raise UserError(
            f"{setting}: peers on other machines would connect to themselves, and the Lighthouse ({lighthouse}) is remote; "
            "give the address or the interface by which they reach this machine"
        )


def resolves_to_loopback(host: str) -> bool:
    """Return whether ``host`` resolves, and only to loopback addresses."""
    try:
        return all(_is_loopback_ip(str(entry[4][0])) for entry in socket.getaddrinfo(host, None))
    except OSError:
        return False


def _is_loopback_ip(address: str) -> bool:
    return ipaddress.ip_address(address.split("%")[0]).is_loopback


def route_to(address: str, like: str = "") -> str:
    """Return the local address from which ``address`` (a URL) is reached; no packet is sent. Raises UserError.

    Where IPv4 and IPv6 both reach it, the result has the family of the host ``like``. Without one it has the family
    that the system prefers.
    """
    parts = split_address(address)
    if not parts.hostname or not parts.port:
        raise UserError(f"lighthouse.address = {address}: write it as http://HOST:PORT")
    try:
        first = _local_towards(parts.hostname, parts.port)
    except OSError as error:
        raise UserError(
            f"lighthouse.address = {address}: {parts.hostname} cannot be reached ({error})"
        ) from error
    if like:
        with suppress(OSError):  # that family has no route
            return _local_towards(
                parts.hostname, parts.port, socket.AF_INET6 if ":" in like else socket.AF_INET
            )
    return first


def families(host: str) -> set[socket.AddressFamily]:
    """Return the address families of an address or a name; none if it does not resolve."""
    try:
        return {entry[0] for entry in socket.getaddrinfo(host, None)}
    except (OSError, UnicodeError):
        return set()


def in_shared_family(own: str, others: Iterable[str]) -> str:
    """Return the address on which gloo listens for peers on the hosts ``others``. It connects only one family.

    All members reach each other's advertised hosts, so they all have IPv6 if one advertises only that. Raises OSError if
    this machine has no route to it.
    """
    known = {host: families(host) for host in (own, *others)}
    for family in (socket.AF_INET6, socket.AF_INET):
        if deciding := [host for host in known if known[host] == {family}]:
            if known[own] == {family}:
                return own
            return _resolved(own, family) if family in known[own] else _local_towards(deciding[0], 9, family)
    return own


def _resolved(host: str, family: int) -> str:
    return str(socket.getaddrinfo(host, None, family)[0][4][0])


def interface_between_nodes(master: str) -> str:
    """Return the interface by which a torchrun worker reaches its other nodes, or "" if ``master`` has no route.

    On the head node ``master`` may resolve to 127.0.1.1. There, choose the interface of torchrun's connections to the
    other nodes, or else the first one that is up. Loopback remains only for nodes that share a machine.
    """
    try:
        candidates = [_local_towards(master, 9)]
    except OSError:
        return ""
    is_host_name = master not in ("localhost", "127.0.0.1", "::1")
    with suppress(psutil.Error):  # torchrun has ended, or its connections are hidden
        connections = psutil.Process(os.getppid()).net_connections("tcp")
        ports = {one.laddr.port for one in connections if one.status == psutil.CONN_LISTEN}
        # Rank 0 need not be on the node that hosts the rendezvous, so outgoing connections count too.
        used = [one for one in connections if one.raddr and (is_host_name or one.laddr.port in ports)]
        candidates += [one.laddr.ip.removeprefix("::ffff:") for one in used]
    if is_host_name:
        candidates += usable_interfaces().values()
    return _interface_of(min(candidates, key=_is_loopback_ip))


def usable_interfaces() -> dict[str, str]:
    """Return an address of each interface that is up and has one, in the system's order."""
    up = {name for name, status in psutil.net_if_stats().items() if status.isup}
    usable = {}
    for name, found in psutil.net_if_addrs().items():
        if name in up:
            with suppress(UserError):  # the interface has no usable address
                usable[name] = _address_of(name, found)
    return usable


def _interface_of(local: str) -> str:
    held = ((name, entry.address) for name, found in psutil.net_if_addrs().items() for entry in found)
    return next((name for name, address in held if address.split("%")[0] == local), "")


def _local_towards(host: str, port: int, family: int = socket.AF_UNSPEC) -> str:
    """Return the local address that routes to the host. Raises OSError."""
    family, kind, proto, _, where = socket.getaddrinfo(host, port, family, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind, proto) as probe:
        probe.connect(where)
        return str(probe.getsockname()[0])


def keep_alive(sock: socket.socket) -> None:
    """Send TCP keep-alive probes, which stop a firewall or NAT between two sites from forgetting an idle connection.

    The connections that a listening socket accepts inherit this.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):  # the system's default is two hours
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE_IDLE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEP_ALIVE_IDLE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEP_ALIVE_PROBES)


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


def write_port(path: Path, port: int | str) -> None:
    """Publish a server's port in a file, atomically. Raises UserError when it cannot be written."""
    try:
        write_whole(path, [f"{port}\n".encode()])
    except OSError as error:
        raise UserError(
            f"--port-file {path}: cannot be written: {error.strerror}; give a writable path"
        ) from None


def connection_failure(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return "no answer: packets are dropped in transit"
    if isinstance(error, ConnectionRefusedError):
        return "refused: the host is reachable, but nothing listens at that port"
    if isinstance(error, socket.gaierror):
        return "the name does not resolve here"
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    return str(error) or type(error).__name__
