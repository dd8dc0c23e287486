"""A hub moves to another host. Running islands follow it, and queued ones find it, with the settings that they had."""

import shutil
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness.hub_islands import RUN, HubIsland, together
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.setup.certificates import issue, new_authority

OLD, NEW, NAME = "127.0.0.1", "127.0.0.2", "hub.test"


class BadGateway(BaseHTTPRequestHandler):
    """A reverse proxy without its hub, which keeps connections open."""

    protocol_version = "HTTP/1.1"

    def answer(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.answers += 1
        self.send_response(502)
        self.send_header("content-length", "0")
        self.end_headers()

    do_GET = do_POST = do_PUT = answer

    def log_message(self, *_):
        pass


@pytest.fixture
def start(tmp_path):
    """Start a hub, and return it with a function that stops it."""
    stops = []

    def start(host, port, run=RUN, **options):
        server = HubServer(host, port, run, Timeouts(lease_s=5.0), **options)
        thread = server.in_thread()
        stops.append(lambda: (server.stop(), thread.join(HANG_S)))
        return server, stops[-1]

    yield start
    for stop in stops:
        stop()


def certify(folder, *hosts):
    """Return the files of an authority and of a certificate with its key."""
    folder.mkdir()
    hub = issue(authority := new_authority(), hosts, days=1)
    (folder / "ca.pem").write_bytes(authority.certificate_pem)
    (folder / "hub.pem").write_bytes(hub.certificate_pem + hub.key_pem)
    return str(folder / "ca.pem"), str(folder / "hub.pem")


def island(number, urls, ca_file=""):
    transport = TransportConfig(kind="hub", urls=urls, ca_file=ca_file, streams=2)
    return HubIsland(number, urls, transport_config=transport, found="any", islands=2, patience_s=60)


def train(islands, slots):
    for slot in slots:
        together([lambda i=i, s=slot: (i.offer(s), i.settle(s, 30.0)) for i in islands], 120)
    assert {status for one in islands for _, status in one.statuses} == {"committed"}
    assert len({one.state.lineage for one in islands}) == 1


@pytest.mark.parametrize("successor", ["nothing", "another certificate", "another run"])
def test_a_list_of_addresses_leads_to_the_new_host(successor, start, tmp_path):
    ca_file, cert = certify(tmp_path / "ours", OLD, NEW)
    old, stop = start(OLD, 0, folder=tmp_path / "old", cert=cert)
    urls = [f"https://{host}:{old.port}" for host in (OLD, NEW)]
    running, leaving = islands = [island(i, urls, ca_file) for i in range(2)]
    together([one.join for one in islands], 60)
    train(islands, range(2))
    leaving.transport.leave("drained")
    train([running], [2])

    stop()
    shutil.move(tmp_path / "old", tmp_path / "new")
    if successor != "nothing":
        theirs = certify(tmp_path / "theirs", OLD)[1] if successor == "another certificate" else cert
        start(OLD, old.port, "another", cert=theirs)
    start(NEW, old.port, folder=tmp_path / "new", cert=cert)

    train([running], [3])
    queued = island(1, urls, ca_file)
    queued.incarnation, queued.started = "b", 1.0
    queued.join()
    assert (queued.state.slot, queued.state.lineage) == (4, running.state.lineage)
    for one in (running, queued):
        one.transport.leave("done")


def test_a_certificate_that_no_address_has_is_still_an_error(start, tmp_path):
    hub, _ = start(OLD, 0, cert=certify(tmp_path / "theirs", OLD)[1])
    joiner = island(0, [hub.url, f"https://{NEW}:{hub.port}"], certify(tmp_path / "ours", OLD, NEW)[0])
    with pytest.raises(UserError, match=r"transport\.ca_file"):
        joiner.join()


def test_a_name_is_looked_up_again_while_the_old_host_still_answers(start, tmp_path, monkeypatch):
    dns, resolve = {NAME: OLD}, socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *a, **k: resolve(dns.get(host, host), *a, **k))
    old, stop = start(OLD, 0, folder=tmp_path / "old")
    islands = [island(i, [f"http://{NAME}:{old.port}"]) for i in range(2)]
    together([one.join for one in islands], 60)
    train(islands, range(2))

    stop()
    shutil.move(tmp_path / "old", tmp_path / "new")
    with ThreadingHTTPServer((OLD, old.port), BadGateway) as proxy:
        proxy.answers = 0
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            until(lambda: proxy.answers > 20)
            start(NEW, old.port, folder=tmp_path / "new")
            dns[NAME] = NEW
            train(islands, range(2, 4))
        finally:
            proxy.shutdown()
    for one in islands:
        one.transport.leave("done")
