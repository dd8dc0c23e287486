"""Gloo transport checks: the Lighthouse, this island's address, and connections to and from each configured peer.

An island receives peer messages on ``island.port``, and serves the rendezvous store and the gloo pairs on two ephemeral
ports. A handshake between two preflights stands in for those sockets. Each test connection exchanges a line in both
directions, because a middlebox may accept a connection without forwarding it.
"""

import contextlib
import errno
import json
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Unanswered, UserError
from torchtitan_diloco.net.reachability import host_and_port, moved_address
from torchtitan_diloco.util.network import (
    advertised,
    bind,
    bracketed,
    connection_failure,
    families,
    resolves_to_loopback,
    route_to,
    url_of,
)
from torchtitan_diloco.util.runtime import in_background, report_only, start_thread
from torchtitan_diloco.workflows.check.preflight.rows import ANSWER_S, CONNECT_S, Probe, Row, look

PURPOSES = ("messages", "store", "gloo pair")
LINE_LIMIT = 4096  # bytes
CONNECTS_WITHIN_S = 1.0

AGAIN_S = 0.25
PAGE = 4096
MARK = b"torchft"
"""Bytes to read from a Lighthouse's dashboard, and a marker within them (TorchFT 0.2.0)."""
AFTER_S = 3.5
"""Stop waiting for peers this long before the deadline, to leave time for the remaining connections."""
OR_HUB = 'or use outgoing connections only, with transport.kind = "hub"'

Place = tuple[str, int]


class UnexpectedPeer(Exception):
    """The peer is not a preflight of this run."""


class ProbeListener:
    """Listen on behalf of an island. ``reached`` records, by purpose, the ports that each peer has reached."""

    def __init__(self, host: str, port: int, run: str, island: int) -> None:
        """Raises UserError naming the setting when it cannot listen there."""
        self._run = run
        self._island = island
        self.reached: dict[int, set[str]] = {}
        self.changed = threading.Condition()
        self.dials_until = 0.0
        """Monotonic time at which this side stops connecting to peers; the handshake reports it."""
        self.expected: set[int] = set()
        self._closed = False
        self._sockets = {purpose: bind(host, port if purpose == "messages" else 0) for purpose in PURPOSES}
        self.ports = {purpose: sock.getsockname()[1] for purpose, sock in self._sockets.items()}
        for purpose, sock in self._sockets.items():
            start_thread("accept", self._accept, purpose, sock, on_failure=report_only)

    def close(self) -> None:
        self._closed = True
        for sock in self._sockets.values():
            with contextlib.suppress(OSError):  # wakes the thread that accepts
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def missing(self, island: int) -> list[str]:
        """List, by purpose, the ports that the island has not reached."""
        return [purpose for purpose in PURPOSES if purpose not in self.reached.get(island, ())]

    def expect(self, island: int, dials_for_s: object) -> None:
        """Expect connections from the island if it will keep trying for long enough."""
        if isinstance(dials_for_s, int | float) and dials_for_s > CONNECTS_WITHIN_S:
            self.expected.add(island)

    def _accept(self, purpose: str, listener: socket.socket) -> None:
        while not self._closed:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            start_thread("answer", self._answer, purpose, sock, on_failure=report_only)

    def _answer(self, purpose: str, sock: socket.socket) -> None:
        sock.settimeout(ANSWER_S)
        with sock, contextlib.suppress(OSError, UnexpectedPeer):  # the port then counts as not reached
            reply = _read(sock)
            _write(
                sock,
                {
                    "run": self._run,
                    "island": self._island,
                    "ports": self.ports,
                    "range": ephemeral_ports(),
                    "dials_for_s": max(0.0, self.dials_until - time.monotonic()),
                },
            )
            if reply["run"] == self._run:
                with self.changed:
                    self.reached.setdefault(reply["island"], set()).add(purpose)
                    self.changed.notify_all()


def greet(place: Place, run: str, island: int, until: float) -> dict[str, Any]:
    """Handshake with the preflight at ``place`` and return its reply. Raises OSError or UnexpectedPeer."""
    with connect(place, until) as sock:
        _write(sock, {"run": run, "island": island})
        reply = _read(sock)
    if reply["run"] != run:
        raise UnexpectedPeer(f"a preflight of run {reply['run']} answers, not of {run} (job.name)")
    return reply


def _write(sock: socket.socket, value: dict[str, Any]) -> None:
    # A running island rejects this as a malformed request.
    sock.sendall(json.dumps(value).encode() + b"\n\r\n")


def _read(sock: socket.socket) -> dict[str, Any]:
    line = b""
    while not line.endswith(b"\n") and len(line) < LINE_LIMIT:
        piece = sock.recv(1)
        if not piece:
            raise UnexpectedPeer("the peer closed the connection without responding")
        line += piece
    if line.startswith(b"HTTP/"):
        raise UnexpectedPeer("an island is running there already, or another web server")
    try:
        reply = json.loads(line)
        if not (isinstance(reply["run"], str) and isinstance(reply["island"], int)):
            raise ValueError
    except (ValueError, KeyError, TypeError):
        raise UnexpectedPeer("something other than a preflight answers there") from None
    return dict(reply)


def gloo_probes(config: RunConfig, run: RunConfig) -> list[Probe]:
    """Build the probes for the island configured by ``config``."""
    try:
        address = moved_address(config) or config.lighthouse.address
    except Unanswered as error:
        row = Row("Lighthouse", "out", "", "fail", str(error))
        return [Probe(row.name, row.way, row.place, "", lambda until: [row])]
    config = replace(config, lighthouse=replace(config.lighthouse, address=address))
    probes = [_lighthouse(config.lighthouse.address)]
    if run.semi_sync.num_islands > 1 or config.semi_sync.traits.per_step:
        remedy = "check DNS on this machine, or use IP addresses instead of host names"
        place = config.island.advertise or "island.advertise"
        probes.append(Probe("own address", "here", place, remedy, lambda until: _islands(config, run, until)))
    return probes


def _islands(config: RunConfig, run: RunConfig, until: float) -> list[Row]:
    """Run the checks between islands. Raises UserError if this island has no address or cannot bind it."""
    began = time.monotonic()
    peers = [for_island(run, i).island for i in run.table_ids if i != config.island.id]
    host = advertised(config.island.advertise, config.lighthouse.address)
    listener = ProbeListener(host, config.island.port, config.job.name, config.island.id)
    listener.dials_until = until - AFTER_S
    try:
        named = [(peer, (peer.advertise, peer.port)) for peer in peers if peer.advertise and peer.port]
        probes = [_outward(peer, place, listener, config) for peer, place in named]
        probes += [_inward(peer, host, listener) for peer, _ in named]
        # Use an earlier deadline, so that a hung probe gets its own row.
        rows = [_own_address(host, run, peers), *look(probes, until - 0.2, began)]
        rows += _other_families(config, host, peers)
    finally:
        listener.close()
    nameless = run.semi_sync.num_islands - 1 - len(named)
    return [*rows, _unknown(config, host, nameless)] if nameless > 0 else rows


def _lighthouse(address: str) -> Probe:
    place = host_and_port(address)
    remedy = (
        "open outgoing TCP to it at this site's firewall, start it with `torchtitan-diloco lighthouse`, or correct "
        f"lighthouse.address; {OR_HUB}"
    )

    def check(until: float) -> list[Row]:
        if place is None:
            reply = f"lighthouse.address is {address}" if address else "lighthouse.address is empty"
            return [probe.row("fail", reply, "write it as http://HOST:PORT")]
        try:
            with connect(place, until) as sock:
                sock.sendall(f"GET / HTTP/1.1\r\nHost: {place[0]}\r\nConnection: close\r\n\r\n".encode())
                answer = b""
                while len(answer) < PAGE and MARK not in answer and (more := sock.recv(PAGE)):
                    answer += more
        except OSError as error:
            return [probe.row("fail", connection_failure(error))]
        if MARK not in answer:
            return [probe.row("fail", "something other than a Lighthouse answers")]
        return [probe.row("ok", "it answers")]

    probe = Probe("Lighthouse", "out", address_text(place) if place else address, remedy, check)
    return probe


def _own_address(host: str, run: RunConfig, peers: list[IslandConfig]) -> Row:
    remedy = (
        "set island.advertise to the address, or the interface, by which the other islands reach this machine"
    )
    row = partial(Row, "own address", "here", host)
    if run.semi_sync.num_islands == 1 or not resolves_to_loopback(host):
        return row("ok", "advertised to peers")
    elsewhere = any(peer.advertise and not resolves_to_loopback(peer.advertise) for peer in peers)
    sites = {table.site for table in run.islands if table.site}
    if elsewhere or len(sites) > 1:
        return row("fail", "peers on other machines would connect to themselves", remedy)
    return row("warn", "a loopback address: valid only if all islands run on this machine", remedy)


def _other_families(config: RunConfig, host: str, peers: list[IslandConfig]) -> Iterator[Row]:
    """Report each peer whose address is of another family than this island's, because gloo connects only one."""
    own = families(host)
    remedy = "set island.advertise to an IPv4 address on all islands, or to an IPv6 address on all"
    for peer in peers:
        theirs = families(peer.advertise) if peer.advertise else set()
        if not theirs or theirs & own:
            continue
        row = partial(Row, f"island {peer.id}: address family", "out", peer.advertise)
        mixed = f"this island advertises {host}, so one of the two has IPv4 and the other IPv6"
        if config.semi_sync.traits.per_step:
            yield row("fail", f'{mixed}, and method "{config.semi_sync.method}" needs one family', remedy)
            continue
        try:
            route_to(url_of(peer.advertise, 9))
        except UserError:
            yield row("fail", f"{mixed}, and this machine has no route in that island's family", remedy)
        else:
            yield row("warn", f"{mixed}; gloo will use IPv6, whose ports were not tested at both", remedy)


def _unknown(config: RunConfig, host: str, count: int) -> Row:
    """Report islands without a configured address as untested."""
    messages = f"port {config.island.port} (island.port)" if config.island.port else "any of the ports below"
    ranks = ", on every rank," if config.semi_sync.traits.per_step else ""
    family = ". They all need IPv6, which this island advertises" if ":" in host else ""
    return Row(
        f"{count} other island{'s' if count > 1 else ''}",
        "in",
        f"{host}:{config.island.port or ''}{',' if config.island.port else ''}{ephemeral_ports()}",
        "warn",
        f"not tried: no addresses are configured. The other islands connect to {messages} for messages, and{ranks} "
        f"to ports {ephemeral_ports()} for the TCPStore and gloo; these ports must be open inbound from their addresses "
        f"and outbound to them{family}",
        "set island.advertise and island.port in every [[islands]] table, and run preflight on all islands at the "
        "same time",
    )


def _outward(peer: IslandConfig, place: Place, listener: ProbeListener, config: RunConfig) -> Probe:
    run, me = config.job.name, config.island.id
    who = f"island {peer.id}"
    messages = Probe(
        f"{who}: messages", "out", address_text(place),
        f"open TCP to {address_text(place)}, outbound here and inbound there, {OR_HUB}", lambda until: check(until),
    )  # fmt: skip

    def check(until: float) -> list[Row]:
        try:
            reply = _greet_with_retry(place, run, me, until)
        except ConnectionRefusedError as error:
            start = f"run preflight of {who} at the same time; or correct island.advertise and island.port in its table"
            return [messages.row("warn", connection_failure(error), start)]
        except socket.gaierror as error:
            if "." in peer.advertise:
                return [messages.row("fail", connection_failure(error), "give an address")]
            names = "an interface of that machine, or a name that does not resolve here"
            return [messages.row("warn", names, "give an address")]
        except OSError as error:
            return [messages.row("fail", connection_failure(error))]
        except UnexpectedPeer as error:
            return [
                messages.row("warn", str(error), f"run preflight of {who} before it trains, at the same time")
            ]
        listener.expect(peer.id, reply.get("dials_for_s"))
        rows = [messages.row("ok", "its preflight answers")]
        return rows + _data_ports(who, place[0], reply, run, me, until)

    return messages


def _data_ports(who: str, host: str, reply: dict[str, object], run: str, me: int, until: float) -> list[Row]:
    """Test the peer's ephemeral ports, concurrently because each may time out."""
    ports = reply.get("ports")
    if not isinstance(ports, dict):
        return []

    def check_port(purpose: str, port: int) -> Row:
        place = (host, port)
        remedy = (
            f"open TCP to ports {reply.get('range')} of {host}, outbound here and inbound there, {OR_HUB}"
        )
        row = partial(Row, f"{who}: {purpose}", "out", address_text(place))
        try:
            greet(place, run, me, until)
            return row("ok", "its preflight answers")
        except (OSError, UnexpectedPeer) as error:
            return row("fail", connection_failure(error), remedy)

    checks = [
        in_background(check_port, purpose, int(ports[purpose]))
        for purpose in PURPOSES[1:]
        if purpose in ports
    ]
    return [check.result() for check in checks]


def _greet_with_retry(place: Place, run: str, me: int, until: float) -> dict[str, object]:
    """Retry the handshake with a preflight that may start slightly later. Raises the last attempt's error."""
    last = until - AFTER_S
    while True:
        try:
            return greet(place, run, me, until)
        except (OSError, UnexpectedPeer):
            if time.monotonic() + AGAIN_S >= last:
                raise
        time.sleep(AGAIN_S)


def _inward(peer: IslandConfig, host: str, listener: ProbeListener) -> Probe:
    who = f"island {peer.id}"
    ports = ", ".join(f"{port} ({purpose})" for purpose, port in listener.ports.items())
    remedy = f"open TCP from {peer.advertise} to {host}, ports {listener.ports['messages']} and {ephemeral_ports()}, {OR_HUB}"

    def check(until: float) -> list[Row]:
        with listener.changed:
            listener.changed.wait_for(
                lambda: not listener.missing(peer.id), max(0.0, until - time.monotonic() - 0.3)
            )
        missing = listener.missing(peer.id)
        if not missing:
            return [probe.row("ok", "the peer connected to all ports")]
        if len(missing) < len(PURPOSES):
            return [probe.row("fail", f"the peer connected, but not to {' and '.join(missing)}")]
        if peer.id in listener.expected:
            return [probe.row("fail", "its preflight is running, but no connection arrived")]
        seen = "no connection arrived; if its preflight was running, this direction is blocked"
        return [probe.row("warn", seen)]

    probe = Probe(who, "in", f"{host}: {ports}", remedy, check)
    return probe


def connect(place: Place, until: float) -> socket.socket:
    """Connect within CONNECT_S and before the deadline ``until``. Raises OSError."""
    seconds = max(0.1, min(CONNECT_S, until - time.monotonic()))
    sock = socket.create_connection(place, timeout=seconds)
    sock.settimeout(ANSWER_S)
    return sock


def address_text(place: Place) -> str:
    host, port = place
    return f"{bracketed(host)}:{port}"


def ephemeral_ports() -> str:
    """Return this machine's ephemeral port range."""
    try:
        low, high = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()
    except (OSError, ValueError):
        return "1024-65535"
    return f"{low}-{high}"


def require_free_port(config: RunConfig) -> None:
    """Raise UserError if ``island.port`` is unavailable or several local islands would share it."""
    port = config.island.port
    islands = config.semi_sync.num_islands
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
            probe.bind(("127.0.0.1", port))
            probe.listen(1)
        except OSError as error:
            state = "taken" if error.errno == errno.EADDRINUSE else f"unavailable ({error.strerror})"
            raise UserError(
                f"island.port: {port} is {state} on this machine; choose another, or 0 for a free one"
            ) from None
