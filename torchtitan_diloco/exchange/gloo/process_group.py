"""TorchFT's reconfigurable gloo group, bound to the advertised address and with interruptible connections.

A stalled or partitioned peer blocks a gloo operation for its whole timeout, even after ``abort``. Shutting down the socket
ends the operation immediately.
"""

import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

Address = tuple[str, int]

_making = threading.Lock()
"""Serializes device creation: a device's port is identified by comparing listening ports before and after."""


@contextmanager
def _held(descriptor: int) -> Iterator[socket.socket]:
    """Duplicate a socket descriptor, so that its owner cannot reuse it for another file during inspection."""
    copy = os.dup(descriptor)
    try:
        held = socket.socket(fileno=copy)
    except OSError:  # no socket
        os.close(copy)
        raise
    with held:
        yield held


def _sockets(look: Callable[[socket.socket], None]) -> None:
    """Call ``look`` with every TCP socket of this process."""
    for name in os.listdir("/dev/fd"):
        with suppress(OSError, ValueError), _held(int(name)) as held:
            if held.family in (socket.AF_INET, socket.AF_INET6) and held.type == socket.SOCK_STREAM:
                look(held)


def _listening() -> set[Address]:
    found: set[Address] = set()

    def look(held: socket.socket) -> None:
        if held.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            found.add(held.getsockname()[:2])

    _sockets(look)
    return found


class GroupConnections:
    """The connections of one group: those from or to the ports that its members' devices listen on."""

    def __init__(self) -> None:
        self._ports: set[Address] = set()
        self._made = 0

    def listen(self, make: Callable[[], Any]) -> Any:
        """Make this member's device."""
        with _making:
            before = _listening()
            device = make()
            self._ports = _listening() - before
        return device

    def tell(self, store: dist.Store, rank: int) -> None:
        """Publish this member's address. Call before connecting, so that ``learn`` does not block afterwards."""
        store.set(f"listens/{rank}", " ".join(f"{port} {host}" for host, port in sorted(self._ports)))

    def learn(self, store: dist.Store, size: int) -> None:
        """Read the addresses that peers published, in one round trip."""
        for told in store.multi_get([f"listens/{rank}" for rank in range(size)]):
            words = told.decode().split()
            self._ports |= {(host, int(port)) for port, host in zip(words[::2], words[1::2], strict=True)}
        self._made = self._count()

    def lost(self) -> bool:
        """Whether a connection has ended since the group was made."""
        return self._count() < self._made

    def cut(self) -> int:
        """Shut down all connections, even during a transfer, and return their number."""
        return self.each(lambda held: held.shutdown(socket.SHUT_RDWR))

    @contextmanager
    def in_full_packets(self) -> Iterator[None]:
        """Send only full packets within this context and flush the rest on exit (Linux only).

        Use it for the first send after a pause, which should fill a packet: after 10 s without traffic, Linux' BBR
        stops sending for 0.2 s to measure the round trip, unless the first acknowledgement gives it that, and it does not
        trust one for a single packet that was not full (``bbr_update_min_rtt``). Gloo begins with a small request for each
        message that is to come.
        """
        self._cork(True)
        try:
            yield
        finally:
            self._cork(False)

    def _cork(self, hold: bool) -> None:
        if sys.platform == "linux":
            self.each(lambda held: held.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, hold))

    def _count(self) -> int:
        return self.each(lambda held: None)

    def each(self, act: Callable[[socket.socket], object]) -> int:
        """Call ``act`` with every connection. Returns how many there are."""
        count = 0

        def look(held: socket.socket) -> None:
            nonlocal count
            if {held.getsockname()[:2], held.getpeername()[:2]} & self._ports:
                act(held)
                count += 1

        _sockets(look)  # skips listening sockets, which have no peer
        return count


def make_group_class(host: str) -> type[Any]:
    """A subclass of ``torchft.process_group.ProcessGroupGloo`` (0.2.0) that listens on ``host``.

    Upstream's listens where GLOO_SOCKET_IFNAME or the host's name lead, which need not be reachable by peers. Its
    operations can be ended by ``links.cut``.
    """
    from torchft.process_group import ProcessGroupGloo

    class IslandGroupGloo(ProcessGroupGloo):  # type: ignore[misc]
        def __init__(self, timeout: timedelta) -> None:
            super().__init__(timeout=timeout)
            self.links = GroupConnections()

        def _create_pg(self, store: dist.Store, rank: int, world_size: int) -> dist.ProcessGroup:
            self.links = links = GroupConnections()
            return group_on(host, store, rank, world_size, self._timeout, links)

    return IslandGroupGloo


def group_on(
    host: str,
    store: dist.Store,
    rank: int,
    size: int,
    timeout: timedelta,
    links: GroupConnections | None = None,
) -> dist.ProcessGroup:
    """Create a gloo group that listens on ``host``, as the result of ``ProcessGroupGloo._create_pg``.

    Args:
        links: Tracks the group's connections. If one member passes it, all must.
    """
    gloo: Any = dist.ProcessGroupGloo  # its options are not typed
    options = gloo._Options()
    options._timeout = timeout
    make = partial(gloo.create_device, hostname=host)
    options._devices = [links.listen(make) if links else make()]
    if links:
        links.tell(store, rank)
    group = dist.ProcessGroup(store, rank, size)
    group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    group._register_backend(
        torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, gloo(store, rank, size, options)
    )
    if links:
        links.learn(store, size)
    return group
