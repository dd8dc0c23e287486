"""A wide-area network on one machine: network namespaces joined by links of a given rate and delay. Linux, root only.

    with Wan(sites=2, rate=100e6, delay_s=0.025) as wan:
        server = subprocess.Popen(wan.command(0, ["my-server", "--bind", wan.address(0)]))
        client = subprocess.Popen(wan.command(1, ["my-client", wan.address(0)]))

Kernels often lack netem, so a separate process forwards packets between TUN devices, one per site. Nothing leaks, even
after kill -9: the namespaces are anonymous and disappear with the programs inside them and the forwarder, which exits
when its standard input closes.
"""

import contextlib
import ctypes
import fcntl
import json
import os
import random
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

DEVICE = "wan0"
QUEUE_S = 0.05
"""Queue capacity of a link, in seconds at its rate: the bandwidth-delay product of a 50 ms round trip."""

SMALL = 200
"""Packets below this size in bytes carry no payload and are exempt from random loss, as lost ACKs matter little."""

_CLONE_NEWNET = 0x40000000
_TUNSETIFF, _TUNSETOFFLOAD, _TUNSETVNETHDRSZ = 0x400454CA, 0x400454D0, 0x400454D8
_IFF_TUN, _IFF_NO_PI, _IFF_VNET_HDR = 0x1, 0x1000, 0x4000
_TUN_F_CSUM, _TUN_F_TSO4 = 0x1, 0x2
_SIOCSIFFLAGS, _SIOCSIFADDR, _SIOCSIFNETMASK, _SIOCSIFMTU = 0x8914, 0x8916, 0x891C, 0x8922
_IFF_UP_RUNNING = 0x1 | 0x40
_VNET = 10  # bytes of struct virtio_net_hdr before each packet
_TCP = 6


def address(site: int) -> str:
    return f"10.77.0.{site + 1}"


def enter_namespace(path: str) -> None:
    """Like `Wan.enter`, for a process that has only the result of `Wan.namespace`."""
    with open(path) as namespace:
        _checked(_libc.setns(namespace.fileno(), _CLONE_NEWNET), f"entering {path}")


class Wan:
    """Network namespaces that can reach only one another.

    Args:
        rate: Bit/s of IP packets per link and direction; 0 means unlimited.
        delay_s: One-way delay.
        congestion: TCP congestion control, such as "cubic", which must be listed in
            net.ipv4.tcp_allowed_congestion_control. None uses the system default.
        loss: Fraction of data packets dropped at random, regardless of the queue length.
        shared_uplink: Whether ``rate`` limits the sum of a site's outgoing links, instead of each.
        queue_s: Queue capacity of a link, in seconds at its rate.

    Raises:
        RuntimeError: If kernel support or privileges are missing.
    """

    def __init__(
        self,
        sites: int = 2,
        rate: float = 0.0,
        delay_s: float = 0.0,
        congestion: str | None = None,
        loss: float = 0.0,
        shared_uplink: bool = False,
        queue_s: float = QUEUE_S,
    ) -> None:
        self._fixed = {"loss": loss, "queue_s": queue_s}
        self._process = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "harness.emulated_wan",
                str(sites),
                congestion or "",
                "shared" if shared_uplink else "",
            ],
            cwd=Path(__file__).parents[1],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            self._namespaces: list[int] = self._answer()
            self.set(rate, delay_s)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> "Wan":
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    @property
    def pid(self) -> int:
        """Process id of the packet forwarder."""
        return self._process.pid

    def address(self, site: int) -> str:
        return address(site)

    def command(self, site: int, words: Sequence[str]) -> list[str]:
        """Return a command line that runs ``words`` inside a site. It uses exec, so the pid is the program's."""
        return ["nsenter", f"--net={self.namespace(site)}", "--", *words]

    def namespace(self, site: int) -> str:
        """Return the path of a site's namespace."""
        return f"/proc/{self.pid}/fd/{self._namespaces[site]}"

    def enter(self, site: int) -> None:
        """Move the calling thread, and the threads that it starts later, into a site."""
        enter_namespace(self.namespace(site))

    def set(self, rate: float, delay_s: float, up: bool = True) -> None:
        """Reconfigure all links. A link that is not ``up`` silently drops all packets, like a cut fibre."""
        self._ask({"rate": rate, "delay_s": delay_s, "up": up, **self._fixed})

    def carried(self) -> dict[str, dict[str, int]]:
        """Return the forwarded ``bytes`` (of IP packets) and the ``dropped`` packets by direction ("0>1")."""
        return dict(self._ask({}))

    def close(self) -> None:
        for pipe in (self._process.stdin, self._process.stdout, self._process.stderr):
            assert pipe is not None
            with contextlib.suppress(OSError):
                pipe.close()
        try:
            self._process.wait(5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _ask(self, order: dict[str, Any]) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(order) + "\n")
        self._process.stdin.flush()
        return self._answer()

    def _answer(self) -> Any:
        assert self._process.stdout is not None and self._process.stderr is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the emulated network has ended:\n{self._process.stderr.read()}")
        return json.loads(line)


# ---- packet forwarder ------------------------------------------------------------------------------------------------

_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result: int, what: str) -> None:
    if result:
        raise OSError(ctypes.get_errno(), f"{what}: {os.strerror(ctypes.get_errno())}")


@dataclass(slots=True)
class Site:
    namespace: int  # file descriptors
    tun: int


def make_site(number: int, congestion: str) -> Site:
    """Create a namespace with loopback and one TUN device up, and move the calling thread into it."""
    _checked(_libc.unshare(_CLONE_NEWNET), "a new network namespace")
    namespace = os.open("/proc/self/ns/net", os.O_RDONLY)
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    flags = _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR
    fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), flags))
    fcntl.ioctl(tun, _TUNSETVNETHDRSZ, struct.pack("i", _VNET))
    # With segmentation offload, the kernel delivers up to 64 kB at once; see on_wire.
    fcntl.ioctl(tun, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:

        def configure(request: int, device: str, value: bytes) -> None:
            fcntl.ioctl(control, request, struct.pack("16s24s", device.encode(), value))

        def internet(text: str) -> bytes:
            return struct.pack("HH4s", socket.AF_INET, 0, socket.inet_aton(text))

        configure(_SIOCSIFFLAGS, "lo", struct.pack("H", _IFF_UP_RUNNING))
        configure(_SIOCSIFADDR, DEVICE, internet(address(number)))
        configure(_SIOCSIFNETMASK, DEVICE, internet("255.255.255.0"))
        configure(_SIOCSIFMTU, DEVICE, struct.pack("i", 1500))
        configure(_SIOCSIFFLAGS, DEVICE, struct.pack("H", _IFF_UP_RUNNING))
    if congestion:
        with open("/proc/sys/net/ipv4/tcp_congestion_control", "w") as setting:
            setting.write(congestion)
    return Site(namespace, tun)


def on_wire(packet: bytes) -> tuple[int, int]:
    """Return the bytes and the number of IP packets after segmenting a ``packet`` read from the device, headers included."""
    size = len(packet) - _VNET
    segment = struct.unpack_from("=H", packet, 4)[0]
    if packet[1] == 0 or segment == 0:  # no segmentation offload
        return size, 1
    internet = 4 * (packet[_VNET] & 0xF)
    headers = internet + (4 * (packet[_VNET + internet + 12] >> 4) if packet[_VNET + 9] == _TCP else 8)
    count = -(-(size - headers) // segment)
    return size + headers * (count - 1), count


@dataclass(slots=True)
class Queue:
    free_at: float = 0.0  # when its last packet will have left


@dataclass(slots=True)
class Link:
    """One direction between two sites: a tail-drop queue, a fixed rate and a fixed delay."""

    rate: float = 0.0
    delay_s: float = 0.0
    up: bool = True
    loss: float = 0.0
    queue_s: float = QUEUE_S
    bytes: int = 0
    dropped: int = 0
    queue: Queue = field(default_factory=Queue)
    _line: deque[tuple[float, bytes]] = field(default_factory=deque)
    _chance: random.Random = field(default_factory=lambda: random.Random(0))

    def put(self, packet: bytes, now: float) -> None:
        begins = max(now, self.queue.free_at)
        size, count = on_wire(packet)
        # An offloaded packet is dropped whole, which TCP treats as one loss event regardless of its length.
        lost = self.loss and size > SMALL and self._chance.random() < 1 - (1 - self.loss) ** count
        if not self.up or begins - now > self.queue_s or lost:
            self.dropped += 1
            return
        self.bytes += size
        self.queue.free_at = begins + (8 * size / self.rate if self.rate else 0.0)
        self._line.append((self.queue.free_at + self.delay_s, packet))

    def arrived(self, now: float) -> Iterator[bytes]:
        while self._line and self._line[0][0] <= now:
            yield self._line.popleft()[1]

    @property
    def next_at(self) -> float:
        return self._line[0][0] if self._line else float("inf")

    def set(self, rate: float, delay_s: float, up: bool, loss: float, queue_s: float = QUEUE_S) -> None:
        self.rate, self.delay_s, self.up, self.loss, self.queue_s = rate, delay_s, up, loss, queue_s
        if not up:  # packets in flight are lost too
            self._line.clear()
            self.queue.free_at = 0.0


def serve(count: int, congestion: str, shared_uplink: bool = False) -> None:
    """Forward packets until stdin closes. Print the namespace locations, then answer each JSON line with one line."""
    home = os.open("/proc/self/ns/net", os.O_RDONLY)
    sites = [make_site(number, congestion) for number in range(count)]
    _checked(_libc.setns(home, _CLONE_NEWNET), "back to our own network namespace")
    with contextlib.suppress(OSError):  # keeps timing accurate under load; best effort without the privilege
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
    links = {(a, b): Link() for a in range(count) for b in range(count) if a != b}
    if shared_uplink:
        uplinks = [Queue() for _ in sites]
        for (source, _), link in links.items():
            link.queue = uplinks[source]
    say([site.namespace for site in sites])
    while True:
        now = time.monotonic()
        for (_, to), link in links.items():
            for packet in link.arrived(now):
                with contextlib.suppress(OSError):  # the device queue is full: drop the packet
                    os.write(sites[to].tun, packet)
        wait = min(link.next_at for link in links.values()) - time.monotonic()
        waiting = [sys.stdin.fileno(), *(site.tun for site in sites)]
        ready, _, _ = select.select(waiting, [], [], min(max(wait, 0.0), 1.0))
        for number, site in enumerate(sites):
            if site.tun in ready:
                take_in(number, site, links)
        if sys.stdin.fileno() in ready:
            line = sys.stdin.readline()
            if not line:
                return
            if order := json.loads(line):
                for link in links.values():
                    link.set(**order)
            say({f"{a}>{b}": {"bytes": k.bytes, "dropped": k.dropped} for (a, b), k in links.items()})


def take_in(number: int, site: Site, links: dict[tuple[int, int], Link]) -> None:
    """Enqueue the site's outgoing packets on its links (IPv4 only)."""
    for _ in range(64):
        try:
            packet = os.read(site.tun, 1 << 17)
        except BlockingIOError:
            return
        if packet[_VNET] >> 4 == 4:
            link = links.get((number, packet[_VNET + 19] - 1))
            if link is not None:
                link.put(packet, time.monotonic())


def say(what: Any) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    serve(int(sys.argv[1]), sys.argv[2], "shared" in sys.argv[3:])
