"""Gloo transport checks: the Lighthouse, this island's address, and connections to and from each configured peer."""

import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

from torchtitan_diloco.config.parsing.islands import for_island
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Unanswered, UserError
from torchtitan_diloco.net.reachability import host_and_port, moved_address
from torchtitan_diloco.util.listening import url_of
from torchtitan_diloco.util.network import advertised, families, resolves_to_loopback, route_to
from torchtitan_diloco.util.runtime import in_background
from torchtitan_diloco.workflows.check.preflight.connections import Place, connect, ephemeral, why, written
from torchtitan_diloco.workflows.check.preflight.pair import PURPOSES, ProbeListener, UnexpectedPeer, greet
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row, look

AGAIN_S = 0.25
PAGE, MARK = 4096, b"torchft"
"""Bytes to read from a Lighthouse's dashboard, and a marker within them (TorchFT 0.2.0)."""
AFTER_S = 3.5
"""Stop waiting for peers this long before the deadline, to leave time for the remaining connections."""
OR_HUB = 'or use outgoing connections only, with transport.kind = "hub"'


@dataclass(frozen=True, slots=True)
class Peer:
    """Another island's configured address. An empty ``advertise`` or port 0 means unset."""

    island: int
    advertise: str
    port: int


def peers_of(run: RunConfig, me: int) -> list[Peer]:
    """The other islands of ``run``, which is the configuration of the run as a whole."""
    others = [for_island(run, i).island for i in run.table_ids if i != me]
    return [Peer(other.id, other.advertise, other.port) for other in others]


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
    peers = peers_of(run, config.island.id)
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
        except TimeoutError as error:
            return [probe.row("fail", why(error))]
        except OSError as error:
            return [probe.row("fail", why(error))]
        if MARK not in answer:
            return [probe.row("fail", "something other than a Lighthouse answers")]
        return [probe.row("ok", "it answers")]

    probe = Probe("Lighthouse", "out", written(place) if place else address, remedy, check)
    return probe


def _own_address(host: str, run: RunConfig, peers: list[Peer]) -> Row:
    """Check the address advertised to peers."""
    remedy = (
        "set island.advertise to the address, or the interface, by which the other islands reach this machine"
    )
    if run.semi_sync.num_islands == 1 or not resolves_to_loopback(host):
        return Row("own address", "here", host, "ok", "advertised to peers")
    elsewhere = any(peer.advertise and not resolves_to_loopback(peer.advertise) for peer in peers)
    sites = {table.site for table in run.islands if table.site}
    if elsewhere or len(sites) > 1:
        return Row(
            "own address", "here", host, "fail", "peers on other machines would connect to themselves", remedy
        )
    seen = "a loopback address: valid only if all islands run on this machine"
    return Row("own address", "here", host, "warn", seen, remedy)


def _other_families(config: RunConfig, host: str, peers: list[Peer]) -> Iterator[Row]:
    """Report each peer whose address is of another family than this island's, because gloo connects only one."""
    own = families(host)
    remedy = "set island.advertise to an IPv4 address on all islands, or to an IPv6 address on all"
    for peer in peers:
        theirs = families(peer.advertise) if peer.advertise else set()
        if not theirs or theirs & own:
            continue
        row = partial(Row, f"island {peer.island}: address family", "out", peer.advertise)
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
        f"{host}:{config.island.port or ''}{',' if config.island.port else ''}{ephemeral()}",
        "warn",
        f"not tried: no addresses are configured. The other islands connect to {messages} for messages, and{ranks} "
        f"to ports {ephemeral()} for the TCPStore and gloo; these ports must be open inbound from their addresses "
        f"and outbound to them{family}",
        "set island.advertise and island.port in every [[islands]] table, and run preflight on all islands at the "
        "same time",
    )


def _outward(peer: Peer, place: Place, listener: ProbeListener, config: RunConfig) -> Probe:
    run, me = config.job.name, config.island.id
    who = f"island {peer.island}"
    messages = Probe(
        f"{who}: messages", "out", written(place),
        f"open TCP to {written(place)}, outbound here and inbound there, {OR_HUB}", lambda until: check(until),
    )  # fmt: skip

    def check(until: float) -> list[Row]:
        try:
            reply = _greet_with_retry(place, run, me, until)
        except ConnectionRefusedError as error:
            start = f"run preflight of {who} at the same time; or correct island.advertise and island.port in its table"
            return [messages.row("warn", why(error), start)]
        except socket.gaierror as error:
            names = "an interface of that machine, or a name that does not resolve here"
            outcome = "fail" if "." in peer.advertise else "warn"
            return [messages.row(outcome, names if outcome == "warn" else why(error), "give an address")]  # type: ignore[arg-type]
        except OSError as error:
            return [messages.row("fail", why(error))]
        except UnexpectedPeer as error:
            return [
                messages.row("warn", str(error), f"run preflight of {who} before it trains, at the same time")
            ]
        listener.goes_on(peer.island, reply.get("dials_for_s"))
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
        try:
            greet(place, run, me, until)
            return Row(f"{who}: {purpose}", "out", written(place), "ok", "its preflight answers")
        except (OSError, UnexpectedPeer) as error:
            return Row(f"{who}: {purpose}", "out", written(place), "fail", why(error), remedy)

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


def _inward(peer: Peer, host: str, listener: ProbeListener) -> Probe:
    who = f"island {peer.island}"
    ports = ", ".join(f"{port} ({purpose})" for purpose, port in listener.ports.items())
    remedy = f"open TCP from {peer.advertise} to {host}, ports {listener.ports['messages']} and {ephemeral()}, {OR_HUB}"

    def check(until: float) -> list[Row]:
        with listener.news:
            listener.news.wait_for(
                lambda: not listener.missing(peer.island), max(0.0, until - time.monotonic() - 0.3)
            )
        missing = listener.missing(peer.island)
        if not missing:
            return [probe.row("ok", "the peer connected to all ports")]
        if len(missing) < len(PURPOSES):
            return [probe.row("fail", f"the peer connected, but not to {' and '.join(missing)}")]
        if listener.expects(peer.island):
            return [probe.row("fail", "its preflight is running, but no connection arrived")]
        seen = "no connection arrived; if its preflight was running, this direction is blocked"
        return [probe.row("warn", seen)]

    probe = Probe(who, "in", f"{host}: {ports}", remedy, check)
    return probe
