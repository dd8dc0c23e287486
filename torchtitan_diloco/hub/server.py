"""The hub server: the service in uvicorn, on a socket that is bound before its address is announced."""

import logging
import threading
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.monitoring import AlertsConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import ActiveClock, Timeouts
from torchtitan_diloco.hub.core.rounds import Script
from torchtitan_diloco.hub.http.auth import Access, reload_credentials
from torchtitan_diloco.hub.http.bodies import server_of
from torchtitan_diloco.hub.http.routes import Service
from torchtitan_diloco.hub.operator_routes import Amendments, Rollbacks
from torchtitan_diloco.hub.reports import HubAlerts, Reports
from torchtitan_diloco.hub.spool import SpoolReader
from torchtitan_diloco.hub.spool_sites import SpoolFolders, is_pattern
from torchtitan_diloco.hub.storage.island_records import GossipProgress
from torchtitan_diloco.hub.storage.result_log import ResultLog
from torchtitan_diloco.hub.storage.store import DiskPolicy, FileStore, Store
from torchtitan_diloco.hub.storage.tensor_files import TensorFiles
from torchtitan_diloco.hub.workers.pool import RemoteTensorFiles, WorkerPool
from torchtitan_diloco.hub.workers.process import PoolConfig, WorkerEndpoint, start_pool
from torchtitan_diloco.net.http.server import ListeningSocket
from torchtitan_diloco.net.http.tls import check_certificate
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.network import bind, url_of
from torchtitan_diloco.util.runtime import end_training, start_thread, watching_threads

logger = logging.getLogger(__name__)


class HubServer:
    """Hub server. ``run`` serves until any thread calls ``stop`` or a fatal error occurs."""

    def __init__(
        self, host: str, port: int, run_id: str, timeouts: Timeouts, folder: Path | None = None, every: int = 1,
        access: Access | None = None, cert: str = "", key: str = "", spools: Sequence[Path] = (),
        spool_timeout_s: float = 86400.0, pool: PoolConfig | None = None, tokens: str = "",
        log_size: float = 1.0, script: Script | None = None,
        relay: Inbox | None = None, disk: DiskPolicy | None = None, name: str = "", alerts: AlertsConfig | None = None,
    ) -> None:  # fmt: skip
        """Bind the socket and load the stored state. Raises UserError.

        Args:
            folder: Directory of the durable state; None keeps state in memory only.
            cert, key: PEM files for HTTPS.
            spools: Spool directories to serve as well; see ``SpoolFolders`` for patterns.
            spool_timeout_s: Heartbeat timeout of spool islands.
            pool: Worker pool settings, if any.
            tokens: The file of ``access``'s tokens, which is reloaded when it changes. Workers read it too.
            relay: Message store of a gossip run.
            name: The run's name on the dashboard; by default its id.
            alerts: Where to send the run's alerts.
            log_size: See ``ResultLog``.
            script: The slots of a recorded run to replay.
        """
        access = access or Access()
        check_certificate(cert, key)
        alerts = alerts or AlertsConfig()
        self._gossip = GossipProgress(folder, run_id, relay) if folder and relay else None
        self._socket = ListeningSocket(bind(host, port, f"hub.bind = {host}:{port}"))
        self.port: int = self._socket.getsockname()[1]
        self.url = url_of(host, self.port, "https" if cert else "http")
        self._fault: BaseException | None = None
        self._pool: WorkerPool | None = None
        parts: TensorFiles | None = None
        if pool is not None and (pool.count or pool.urls):
            at = WorkerEndpoint(host, port, run_id, str(HubPaths(folder or Path()).parts), tokens, cert, key)
            self._pool = WorkerPool(start_pool(pool, at))
            parts = RemoteTensorFiles(self._pool)
        try:
            self.store = FileStore(folder, every, parts, disk) if folder else Store()
            if self._pool is not None:
                self._pool.begin(self.store.epoch)
            # A replaying island may lag by any number of slots, and must apply each one.
            log = ResultLog(folder and HubPaths(folder).results, log_size if script is None else float("inf"))
            hub = self._hub = Hub(timeouts, self.store, ActiveClock(), self._pool, log, script, disk)
        except BaseException:
            if self._pool is not None:
                self._pool.close()
            raise
        if hub.run.state is not None:
            logger.info("resuming at slot %d", hub.run.state.slot)
        service = self.service = Service(hub, run_id, self._broken, access, relay)
        reader = lambda spool: SpoolReader(spool, service, run_id, spool_timeout_s, self._broken)

        def serve_new(spool: Path) -> Coroutine[Any, Any, None]:
            self.reports.add_spool(spool)
            return reader(spool).run()

        service.essential += [reader(spool).run for spool in spools if not is_pattern(spool)]
        service.essential.append(SpoolFolders(spools, serve_new).run)
        self.reports = Reports(service, run_id, name or run_id, folder, spools, relay, cert, alerts)
        self.reports.serve()
        Rollbacks(service, is_relay=relay is not None)
        Amendments(service, is_relay=relay is not None)
        self._alerts: HubAlerts | None = None
        if alerts.has_receiver:
            self._alerts = HubAlerts(alerts, name or run_id, folder, self.reports.run)
            service.beside.append(self._alerts.follow)
        if self._gossip:
            service.beside.append(self._gossip.keep_saving)
        self._server = server_of(service.app, cert, key)
        reload_credentials(self._server.config, access, tokens)
        service.ending = lambda: self._server.should_exit

    def run(self) -> None:
        """Serve until stopped, and re-raise any fatal error."""
        try:
            with watching_threads(self.reports.note_thread_failure):
                self._server.run(sockets=[self._socket])
            self._socket.hang_up()
            if self._fault is None:
                self._hub.finish()
                self.reports.close()
                if self._gossip:
                    self._gossip.save()
        finally:
            self._socket.close()
            self._hub.run.log.close()
            try:
                self.store.close()
            except UserError as error:
                self._fault = self._fault or error
            finally:
                if self._pool is not None:
                    self._pool.close()
        if self._alerts:
            self._alerts.close(self._fault)
        if self._fault is not None:
            raise self._fault

    def in_thread(self) -> threading.Thread:
        return start_thread("hub", self.run, on_failure=end_training)

    def is_stopping(self) -> bool:
        return self._server.should_exit

    def stop(self) -> None:
        self._server.should_exit = True

    def _broken(self, error: BaseException) -> None:
        self._fault = self._fault or error
        self._server.should_exit = True
