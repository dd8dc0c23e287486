"""`torchtitan-diloco hub serve`: run the hub on any machine that the islands can connect to."""

import logging
import os
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from torchtitan_diloco.cli.arguments import RunFile, shown
from torchtitan_diloco.config.folders import hub_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import hub_paths, require_expanded
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Replaced, UserError
from torchtitan_diloco.hub.restarts import EXIT_REPLACED, Heartbeat, push_failure, supervise
from torchtitan_diloco.net.tokens import fall_back_to, token_path
from torchtitan_diloco.observe.milestone_command import following
from torchtitan_diloco.observe.milestone_publishers import SETTING, HubPublisher
from torchtitan_diloco.observe.score_curves import ScoreCurves
from torchtitan_diloco.store.events import RUN_ID
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.store.hub_state import claim
from torchtitan_diloco.store.milestone_progress import forget_command
from torchtitan_diloco.store.tape import read_script
from torchtitan_diloco.util.logs import log_to_stderr, without_repeats
from torchtitan_diloco.util.network import is_loopback, write_port
from torchtitan_diloco.util.process import LAUNCHER_PID, quick_imports, require_program


@dataclass(kw_only=True, slots=True)
class Serve:
    """Serve the islands of a run until SIGTERM or SIGINT. The hub needs no GPU or model, only the run's TOML file.

    Any setting of FILE can be overridden with --section.key value. Logs go to stderr. A hub that is restarted in the
    same folder resumes from its saved state, and the islands reconnect automatically.
    """

    file: RunFile
    """The run's TOML file."""
    port_file: Annotated[Path | None, shown("PATH", "no file")] = None
    """Write the hub's port to this file once it listens."""
    worker: bool = False
    """Run as a worker of a hub on another machine, which lists this worker's address in hub.worker_urls."""
    resume_together: bool = False
    """Resume a saved run only when its islands have joined, as semi_sync.found prescribes for a new run. Use it when all
    islands start at the same time. Without it, each island resumes as soon as it joins.
    """
    restart: bool = False
    """Start the hub again whenever it ends or freezes, unless its first start fails or another hub takes over its folder."""
    unattended: bool = False
    """Use this for a start at boot. An unusable receiver of alerts is then only a warning, and --restart also repeats a
    first start that fails.
    """

    def run(self, overrides: Sequence[str]) -> int:
        """Return the exit code. Raises UserError for wrong usage, and Resumable if the hub loses a worker."""
        if self.restart:
            return self._supervise(overrides)
        try:
            start(self, overrides)
        except Replaced as error:
            print(f"stopped: {error}", file=sys.stderr)
            return EXIT_REPLACED
        return 0

    def _supervise(self, overrides: Sequence[str]) -> int:
        config = load_config(self.file, overrides).config
        host, _, port = config.hub.bind.rpartition(":")
        serve = [sys.executable, "-m", "torchtitan_diloco", "hub", "serve", str(self.file.absolute())]
        serve += [*overrides, *["--worker"] * self.worker]

        def command(last_port: int) -> list[str]:
            """After a crash, the hub keeps a port that was chosen for it, and does not wait for queued islands."""
            if not last_port:
                return (
                    serve + ["--resume-together"] * self.resume_together + ["--unattended"] * self.unattended
                )
            return [*serve, "--unattended", *([] if int(port) else ["--hub.bind", f"{host}:{last_port}"])]

        def on_failure(why: str) -> None:
            if config.alerts.has_receiver and not self.worker:
                push_failure(config, why)

        log_to_stderr()
        return supervise(command, self.port_file, on_failure, self.unattended, config.hub.freeze_timeout_s)


def start(options: Serve, overrides: Sequence[str]) -> None:
    """Serve until a stop signal. Raises UserError, or Replaced when another hub takes over the folder."""
    heartbeat = Heartbeat()
    config = load_config(options.file, overrides).config
    require_expanded(config, hub_paths(config))
    log_to_stderr()
    if not config.hub.tokens:
        fall_back_to(config.job.dump_folder)
    if not options.worker:
        require_receivers(config, options.unattended)
        serve(config, options.port_file, options.resume_together, heartbeat)
    elif options.resume_together:
        raise UserError("--resume-together does not apply to --worker; pass it to the hub instead")
    else:
        serve_as_worker(config, options.port_file, heartbeat)


def require_receivers(config: RunConfig, unattended: bool) -> None:
    """Raise UserError for an unusable receiver of alerts or milestones, unless nobody is there to repair it."""
    with quick_imports():
        from torchtitan_diloco.net.alerts import check_receivers

    try:
        check_receivers(config.alerts)
        if config.milestones.command:
            require_program(SETTING, config.milestones.command)
    except UserError as error:
        if not unattended:
            raise
        logging.warning("%s; nothing is sent there until then", error)


def serve_as_worker(config: RunConfig, port_file: Path | None, heartbeat: Heartbeat) -> None:
    with quick_imports():
        from torchtitan_diloco.hub.workers.process import WorkerEndpoint, WorkerServer
        from torchtitan_diloco.net.tokens import read_secret

    hub = config.hub
    if not hub.worker_secret:
        raise UserError("hub.worker_secret is empty: set it to the file with the secret shared with the hub")
    host, _, port = hub.bind.rpartition(":")
    folder = str(HubPaths(hub_folder(config)).parts)
    run_id = os.environ.get(RUN_ID, config.job.name)
    place = WorkerEndpoint(host.strip("[]"), int(port), run_id, folder, hub.tokens, hub.cert, hub.key)
    server = WorkerServer(place, read_secret(hub.worker_secret))
    warn_of_readers(host, hub.cert, server.url)
    logging.info("a worker of the hub of run %s listens on %s", config.job.name, server.url)
    _announce(server.port, server.stop, port_file, heartbeat)
    with without_repeats():
        server.run()


def _announce(port: int, stop: Callable[[], None], port_file: Path | None, heartbeat: Heartbeat) -> None:
    """Publish a server's port, and let the stop signals end it."""
    if port_file is not None:
        write_port(port_file, port)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop())
    heartbeat.port = port


def warn_of_readers(host: str, cert: str, url: str) -> None:
    if not cert and not is_loopback(host):
        logging.warning("without hub.cert, tokens and weights travel unencrypted to %s", url)


def serve(config: RunConfig, port_file: Path | None, resume_together: bool, heartbeat: Heartbeat) -> None:
    with quick_imports():
        from torchtitan_diloco.hub.core.membership import Timeouts
        from torchtitan_diloco.hub.http.auth import Access
        from torchtitan_diloco.hub.server import HubServer
        from torchtitan_diloco.hub.spool_sites import Mirrors
        from torchtitan_diloco.hub.storage.store import DiskPolicy, Fenced
        from torchtitan_diloco.hub.workers.process import PoolConfig
        from torchtitan_diloco.net.alerts import Pings
        from torchtitan_diloco.net.inbox import Inbox
        from torchtitan_diloco.net.tokens import hub_digests

    host, _, port = config.hub.bind.rpartition(":")
    rules = Timeouts.of(config.hub, resume_together)
    tokens, cert = config.hub.tokens, config.hub.cert
    run_id = os.environ.get(RUN_ID, config.job.name)
    mirrors = Mirrors(config.hub, hub_folder(config))
    claim(hub_folder(config), run_id, config.job.name)
    if not (config.milestones.actions or LAUNCHER_PID in os.environ):
        forget_command(HubPaths(hub_folder(config)).milestones)
    limits = config.hub.relay_quota_mb << 20, config.hub.relay_expiry_s
    server = HubServer(
        host.strip("[]"),
        int(port),
        run_id,
        rules,
        hub_folder(config),
        config.hub.save_every,
        access=Access(hub_digests(tokens)),
        name=config.job.name,
        alerts=config.alerts,
        cert=cert,
        key=config.hub.key,
        spools=mirrors.spools,
        spool_timeout_s=config.hub.spool_timeout_s,
        pool=PoolConfig(
            config.hub.workers,
            config.hub.worker_port,
            config.hub.worker_urls,
            config.hub.worker_secret,
            config.transport.ca_file,
        ),
        tokens=tokens,
        relay=Inbox(config.hub.heartbeat_timeout_s, *limits) if config.semi_sync.traits.gossip else None,
        disk=DiskPolicy(
            config.hub.save_interval_s,
            config.hub.write_backlog_mb << 20,
            config.milestones.interval,
            config.milestones.keep,
            config.milestones.tokens or 0,
        ),
        log_size=config.hub.result_log_size,
        script=read_script(tape) if (tape := config.semi_sync.decoupled.replay) else None,
    )
    warn_of_readers(host, cert, server.url)
    logging.info("the hub of run %s listens on %s", config.job.name, server.url)
    if not tokens:
        logging.info("it admits the islands and commands that have the token in %s", token_path())
    _announce(server.port, server.stop, port_file, heartbeat)
    server.service.beside.append(heartbeat.beat_in_loop)
    if config.alerts.ping_file:
        server.service.beside.append(Pings(config.alerts).run)
    publisher = HubPublisher(hub_folder(config), server.is_stopping)
    commands = following(config.milestones, publisher, ScoreCurves.of(config))
    try:
        with without_repeats(), mirrors.running(), commands:
            server.run()
    except Fenced as fenced:
        raise Replaced(str(fenced)) from None
