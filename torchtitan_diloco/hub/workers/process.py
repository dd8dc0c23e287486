"""The worker server, run standalone on another host or as a child process that exits with the hub."""

import json
import os
import secrets
import signal
import ssl
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.http.auth import Access, reload_credentials
from torchtitan_diloco.hub.http.bodies import server_of
from torchtitan_diloco.hub.workers.pool import Worker
from torchtitan_diloco.hub.workers.service import WorkerService
from torchtitan_diloco.net.http.server import ListeningSocket
from torchtitan_diloco.net.http.tls import check_certificate, client_context
from torchtitan_diloco.net.tokens import hub_digests, read_secret
from torchtitan_diloco.util.logs import log_to_stderr
from torchtitan_diloco.util.network import bind, url_of
from torchtitan_diloco.util.process import Child, die_with_parent
from torchtitan_diloco.util.runtime import report_only, start_thread


@dataclass(frozen=True, slots=True)
class PoolConfig:
    """Worker pool settings.

    Attributes:
        count: Number of worker processes that the hub starts.
        first_port: First of their consecutive ports; 0 picks free ports.
        urls: Addresses of external workers.
        secret: File containing the secret shared with external workers.
        ca_file: PEM file of the CAs that verify their certificates.
    """

    count: int = 0
    first_port: int = 0
    urls: Sequence[str] = ()
    secret: str = ""
    ca_file: str = ""


@dataclass(frozen=True, slots=True)
class WorkerEndpoint:
    """A worker's address and credentials; see ``HubServer``.

    Attributes:
        folder: Directory of its tensor files.
        tokens: Path of the token file.
        setting: Setting to name in the error if binding fails.
    """

    host: str
    port: int
    run_id: str
    folder: str
    tokens: str = ""
    cert: str = ""
    key: str = ""
    setting: str = ""


class WorkerServer:
    """``run`` serves until ``stop`` is called."""

    def __init__(self, place: WorkerEndpoint, secret: str) -> None:
        """Raises UserError."""
        access = Access(hub_digests(place.tokens))
        check_certificate(place.cert, place.key)
        setting = place.setting or f"hub.bind = {place.host}:{place.port}"
        self._socket = ListeningSocket(bind(place.host, place.port, setting))
        self.port: int = self._socket.getsockname()[1]
        self.url = url_of(place.host, self.port, "https" if place.cert else "http")
        try:
            self.service = WorkerService(place.run_id, Path(place.folder), secret, access)
        except OSError as error:
            raise UserError(
                f"hub.dir: {place.folder} cannot be written ({error.strerror}); choose another folder"
            ) from None
        self._server = server_of(self.service.app, place.cert, place.key)
        reload_credentials(self._server.config, access, place.tokens)

    def run(self) -> None:
        try:
            self._server.run(sockets=[self._socket])
        finally:
            self._socket.close()

    def stop(self) -> None:
        self._server.should_exit = True


def start_pool(pool: PoolConfig, at: WorkerEndpoint) -> list[Worker]:
    """Start or connect to the workers of the hub at ``at``. The caller must ``close`` them. Raises UserError."""
    if pool.urls:
        secret, trusted = read_secret(pool.secret), client_context(pool.ca_file)
        return [Worker(url, url, at.run_id, secret, trusted, pool.ca_file) for url in pool.urls]
    with ExitStack() as on_failure:
        starting = []
        for k in range(pool.count):
            port = pool.first_port and pool.first_port + k
            worker = StartingWorker(replace(at, port=port, setting=f"hub.worker_port = {pool.first_port}"))
            on_failure.callback(worker.process.stop, grace_s=0)
            starting.append(worker)
        workers = [worker.client() for worker in starting]
        on_failure.pop_all()
    return workers


class StartingWorker:
    """A worker process of the hub that may not be listening yet."""

    def __init__(self, place: WorkerEndpoint) -> None:
        self._place = place
        self._secret = secrets.token_hex(32)
        command = [sys.executable, "-m", "torchtitan_diloco.hub.workers.process"]
        self.process = Child(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        # Pass the secret on stdin: other users may read arguments and environment.
        startup = {"place": asdict(place), "secret": self._secret, "parent": os.getpid()}
        assert self.process.stdin is not None
        with suppress(OSError):  # it has exited, which ``client`` reports
            self.process.stdin.write(json.dumps(startup).encode() + b"\n")
            self.process.stdin.flush()  # keep stdin open: the child exits at EOF

    def client(self) -> Worker:
        """Wait for the worker to listen and return its client. Raises UserError if startup fails."""
        place = self._place
        assert self.process.stdout is not None
        try:
            reply = json.loads(self.process.stdout.readline())
        except ValueError:
            raise UserError("hub.workers: a worker exited during startup; see the log above") from None
        if "error" in reply:
            raise UserError(reply["error"])
        # The hub's own machine, under whatever name islands know it.
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(place.host, place.host)
        url = url_of(host, reply["port"], "https" if place.cert else "http")
        trusted = _pinned(place.cert) if place.cert else True
        return Worker(url, f":{reply['port']}", place.run_id, self._secret, trusted, place.cert, self.process)


def _pinned(cert: str) -> ssl.SSLContext:
    """Build a TLS context that trusts only this certificate, regardless of host name."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(cert)
    return context


def main() -> None:
    """Run a child worker until the parent exits or closes stdin. The parent handles signals."""
    startup = json.loads(sys.stdin.buffer.readline())
    die_with_parent(parent=startup["parent"])
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    log_to_stderr()
    answer = sys.stdout.buffer
    try:
        server = WorkerServer(WorkerEndpoint(**startup["place"]), startup["secret"])
    except UserError as error:
        answer.write(json.dumps({"error": str(error)}).encode() + b"\n")
        answer.flush()
        return

    def serve() -> None:
        server.run()
        os._exit(1)

    def fail(error: BaseException) -> None:
        report_only(error)
        os._exit(1)  # the hub notices that

    start_thread("worker", serve, on_failure=fail)
    answer.write(json.dumps({"port": server.port}).encode() + b"\n")
    answer.flush()
    sys.stdin.buffer.read()
    os._exit(0)


if __name__ == "__main__":
    main()
