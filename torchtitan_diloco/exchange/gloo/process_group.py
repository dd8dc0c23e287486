"""A reconfigurable gloo group, bound to the advertised address and with interruptible connections.

A stalled or partitioned peer blocks a gloo operation for its whole timeout, even after ``abort``. Shutting down the socket
ends the operation immediately.
"""

import hmac
import os
import socket
import stat
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from torchtitan_diloco.exchange.collectives import Unproven
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.util.network import keep_alive

Address = tuple[str, int]
_PROOF_TAG = 1  # payloads have tag 0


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


def _listener(published: bytes) -> Address:
    """Decode a member's entry in gloo's rendezvous: its host name and a ``sockaddr``, each after a 64-bit length."""
    address = published[16 + struct.unpack_from("Q", published)[0] :]
    (family,) = struct.unpack_from("H", address)
    (port,) = struct.unpack_from("!H", address, 2)
    return socket.inet_ntop(family, address[4:8] if family == socket.AF_INET else address[8:24]), port


class GroupConnections:
    """One member's connections in a group: those that it accepted, and those that it made to the other members.

    Gloo does not expose its sockets. They are looked up once, by the addresses that gloo itself published.

    After ``learn``, any thread may use it. Each use checks the inode, so it never touches another file that has taken
    over a descriptor.
    """

    def __init__(self) -> None:
        self._inodes: dict[int, int] = {}  # by descriptor, which another file may get once gloo has closed it
        self._rank = 0
        self._made = 0  # connections of the intact group

    def listen(self, make: Callable[[], Any]) -> Any:
        """Make this member's device."""
        return make()

    def tell(self, store: dist.Store, rank: int) -> None:
        """Set this member's rank. Call before connecting."""
        self._rank = rank

    def learn(self, store: dist.Store, size: int) -> None:
        """Find the connections of the group that has just connected through ``store``."""
        if size == 1:
            return
        peers = [_listener(entry) for entry in store.multi_get([f"0/{rank}" for rank in range(size)])]
        mine = peers.pop(self._rank)
        for descriptor in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):  # closed meanwhile, or a listening socket, which has no peer
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                    with _held(descriptor) as held:
                        ours = held.getpeername()[:2] in peers or held.getsockname()[:2] == mine
                        if ours and held.type == socket.SOCK_STREAM:
                            self._inodes[descriptor] = os.fstat(held.fileno()).st_ino
        self._made = max(len(set(self._inodes.values())), size - 1)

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
        self._cork(hold=True)
        try:
            yield
        finally:
            self._cork(hold=False)

    def _cork(self, hold: bool) -> None:
        if sys.platform == "linux":
            self.each(lambda held: held.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, hold))

    def _count(self) -> int:
        return self.each(lambda held: None)

    def each(self, act: Callable[[socket.socket], object]) -> int:
        """Call ``act`` with every connection. Returns how many there are."""
        found: set[int] = set()  # a concurrent lookup may have held a second descriptor of a socket
        for descriptor, inode in list(self._inodes.items()):
            with suppress(OSError), _held(descriptor) as held:
                if inode not in found and os.fstat(held.fileno()).st_ino == inode:
                    held.getpeername()  # raises once the connection has ended
                    act(held)
                    found.add(inode)
        return len(found)


class IslandGroupGloo:
    """A gloo group that listens on ``host``, and whose operations ``links.cut`` can end.

    It does not extend TorchFT's group, whose interface differs between versions. After ``configure``, it has the
    operations of a ``dist.ProcessGroup``.
    """

    def __init__(self, host: str, key: RunKey, timeout: timedelta) -> None:
        self._host = host
        self._key = key
        self._timeout = timeout
        self._group: dist.ProcessGroup | None = None
        self.links = GroupConnections()

    def configure(self, store_addr: str, replica_id: str, rank: int, world_size: int) -> None:
        """Connect to the other members through ``store_addr``, "HOST:PORT/PREFIX". Raises RuntimeError."""
        self.links = GroupConnections()
        store = connect_store(store_addr, self._timeout)
        self._group = group_on(self._host, store, rank, world_size, self._timeout, self.links)
        authenticate(self._group, store, self._key)

    def __getattr__(self, operation: str) -> Any:
        return getattr(self._group, operation)


def make_group_class(host: str, key: RunKey) -> type[Any]:
    """Return a class like ``IslandGroupGloo`` whose groups listen on ``host``."""

    class OnHost(IslandGroupGloo):
        def __init__(self, timeout: timedelta) -> None:
            super().__init__(host, key, timeout)

    return OnHost


def authenticate(group: dist.ProcessGroup, store: dist.Store, key: RunKey) -> None:
    """Have the two ends of each connection of a new group prove that they hold the run's token.

    Anybody can write to the store, and connect to gloo's ports. A proof is bound to the addresses in the store, so it
    fits no other group.

    Raises:
        Unproven: A member's proof is wrong.
        RuntimeError: A connection has failed.
    """
    me = group.rank()
    others = [rank for rank in range(group.size()) if rank != me]
    if not others:
        return
    addresses = [entry.hex() for entry in store.multi_get([f"0/{rank}" for rank in range(group.size())])]

    def proof(sender: int, receiver: int) -> torch.Tensor:
        return torch.tensor(list(key.proof("gloo", sender, receiver, *addresses).encode()), dtype=torch.uint8)

    sent = {rank: proof(me, rank) for rank in others}
    received = {rank: torch.zeros_like(sent[rank]) for rank in others}
    works = [group.recv([received[rank]], rank, _PROOF_TAG) for rank in others]
    works += [group.send([sent[rank]], rank, _PROOF_TAG) for rank in others]
    for work in works:
        work.wait()
    for rank in others:
        if not hmac.compare_digest(bytes(received[rank].tolist()), bytes(proof(rank, me).tolist())):
            raise Unproven(rank)


def connect_store(address: str, timeout: timedelta) -> dist.Store:
    """Return a client of the store at "HOST:PORT/PREFIX". Raises RuntimeError."""
    server, _, prefix = address.partition("/")
    host, _, port = server.rpartition(":")
    client = dist.TCPStore(
        host.strip("[]"), int(port), is_master=False, wait_for_workers=False, timeout=timeout
    )
    return dist.PrefixStore(prefix, client)


def group_on(
    host: str,
    store: dist.Store,
    rank: int,
    size: int,
    timeout: timedelta,
    links: GroupConnections | None = None,
) -> dist.ProcessGroup:
    """Create a gloo group that listens on ``host``. By default, gloo picks an address that peers may not reach.

    Args:
        links: Tracks the group's connections. If one member passes it, all must.
    """
    links = links or GroupConnections()
    gloo: Any = dist.ProcessGroupGloo  # its options are not typed
    options = gloo._Options()
    options._timeout = timeout
    make = partial(gloo.create_device, hostname=host, lazy_init=False)
    options._devices = [links.listen(make)]
    links.tell(store, rank)
    group = dist.ProcessGroup(store, rank, size)
    group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    group._register_backend(
        torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, gloo(store, rank, size, options)
    )
    links.learn(store, size)
    links.each(keep_alive)  # they are idle between two syncs, and gloo sends no probes
    return group
