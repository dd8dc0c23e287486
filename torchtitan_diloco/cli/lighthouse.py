"""`torchtitan-diloco lighthouse`: TorchFT's quorum server, bound to loopback by default."""

import asyncio
import importlib.util
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import timedelta
from importlib.machinery import PathFinder
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tyro

from torchtitan_diloco.cli.arguments import Parser, arguments_of, shown
from torchtitan_diloco.cli.hub_serve import require_receivers
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import Resolved, load_config
from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.timeouts import join_timeout_setting
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.restarts import Heartbeat, supervise
from torchtitan_diloco.net.lighthouse_page import NewReplicas
from torchtitan_diloco.net.mark_keeper import MarkKeeper
from torchtitan_diloco.net.reachability import host_and_port, needs_hub
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.util.logs import log_to_stderr
from torchtitan_diloco.util.network import bracketed, is_loopback, write_port
from torchtitan_diloco.util.runtime import (
    ThreadFailure,
    describe_failure,
    report_only,
    start_thread,
    watching_threads,
)
from torchtitan_diloco.workflows.run.server import join_timeout_s, require_torchft

if TYPE_CHECKING:
    from torchft.coordination import LighthouseServer

COMPILED = "torchft._torchft"
STOP = {signal.SIGTERM, signal.SIGINT}
OWN_TIMEOUT = timedelta(seconds=30)
_OWN_HOST = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}
"""Where the server reaches itself if it listens on all interfaces."""


def _milliseconds(words: list[str]) -> int:
    """Parse seconds into TorchFT's unit. Raises ValueError."""
    milliseconds = 1000 * float(words[0])
    if not (milliseconds == 0 or 1 <= milliseconds < 2**63):
        raise ValueError(f"give a number of seconds, at least 0.001, not {words[0]}")
    return round(milliseconds)


Milliseconds = Annotated[
    int,
    tyro.constructors.PrimitiveConstructorSpec(
        nargs=1,
        metavar="SECONDS",
        instance_from_str=_milliseconds,
        is_instance=lambda value: isinstance(value, int),
        str_from_instance=lambda value: [f"{value / 1000:g}"],
    ),
]
"""A duration that the command line gives in seconds, as [lighthouse] does."""


@dataclass(kw_only=True, slots=True)
class LighthouseOptions:
    """Start a TorchFT Lighthouse and serve until SIGTERM or SIGINT. Logs go to stderr.

    With FILE, the [lighthouse] section replaces the defaults of --bind and of the two timeouts. If it has no join_timeout_s,
    that equals the heartbeat timeout. The Lighthouse then also keeps the islands' marks in the run's folder, so that a
    restart forgets nothing. Any setting of FILE can be overridden with --section.key value.
    """

    file: Annotated[Path | None, tyro.conf.Positional, shown("FILE", "none")] = None
    """The run's TOML file."""
    bind: Annotated[str, shown("HOST:PORT")] = "127.0.0.1:29510"
    """Address to listen on; port 0 takes a free port. Keep it private, because anybody who can reach it can evict
    islands.
    """
    min_replicas: Annotated[int, shown("N")] = 1
    """Number of islands that a quorum needs."""
    join_timeout_ms: Annotated[Milliseconds, shown("SECONDS", name="join-timeout-s")] = 1000
    """How long a quorum waits for islands that send heartbeats but have not yet requested the quorum."""
    quorum_tick_ms: Annotated[Milliseconds, shown("SECONDS", name="quorum-tick-s")] = 100
    """Time between two checks for a quorum."""
    heartbeat_timeout_ms: Annotated[Milliseconds, shown("SECONDS", name="heartbeat-timeout-s")] = 5000
    """Time without a heartbeat after which an island is evicted."""
    port_file: Annotated[Path | None, shown("PATH", "no file")] = None
    """Write the server's port to this file once it listens."""
    restart: bool = False
    """Start the Lighthouse again whenever it ends or freezes, unless its first start fails."""
    unattended: bool = False
    """Use this for a start at boot. An unusable receiver of alerts is then only a warning, and --restart also repeats a
    first start that fails.
    """


PARSER = Parser[LighthouseOptions]("lighthouse", LighthouseOptions, with_settings=LighthouseOptions)


def main(argv: Sequence[str]) -> int:
    with _stop_signals_blocked():  # the function of job.base may start threads
        options, config, overrides = resolve(argv)
    if options.file or options.restart:
        log_to_stderr()
    if options.restart:
        return _supervise(options, config, overrides)
    if options.file:
        require_receivers(config, options.unattended)
        logging.info(
            "the Lighthouse of run %s has a heartbeat timeout of %g s and a join timeout of %g s",
            config.job.name,
            options.heartbeat_timeout_ms / 1000,
            options.join_timeout_ms / 1000,
        )
        _warn_of_reach(options.bind.rpartition(":")[0].strip("[]"))
    serve(options, config, MarkKeeper(run_folder(config)) if options.file else None)
    return 0


def resolve(argv: Sequence[str]) -> tuple[LighthouseOptions, RunConfig, list[str]]:
    """Return the options with the file's values in place of the defaults, the run, and its overrides. Raises UserError."""
    options, overrides = PARSER.parse(argv)
    if options.file is None:
        if overrides:
            raise UserError(f"{overrides[0]}: this is a setting of a run; give the run's TOML file too")
        return options, RunConfig(), []
    run = load_config(options.file, overrides, needs_plugins=False)
    if needs_hub(run.config):
        raise UserError(
            f'transport.kind = "{run.config.transport.kind}": the islands of {options.file} use no Lighthouse; start '
            "their hub with `torchtitan-diloco hub serve`"
        )
    require_expanded(run.config, ("alerts.webhook_file", "alerts.ping_file"))
    flags = {word.partition("=")[0].replace("_", "-") for word in argv if word.startswith("--")}
    given = {each.field.name for each in arguments_of(LighthouseOptions) if each.spelling in flags}
    return _with_file(options, run, given), run.config, overrides


def _with_file(options: LighthouseOptions, run: Resolved, given: set[str]) -> LighthouseOptions:
    """Take the options from ``run``, except for the fields that are ``given`` as flags."""
    section = run.config.lighthouse
    if "bind" not in given and section.address:
        place = host_and_port(section.address)
        if place is None:
            raise UserError(f"lighthouse.address = {section.address}: write it as http://HOST:PORT")
        host, port = place
        options = replace(options, bind=f"{bracketed(host)}:{port}")
    if "heartbeat_timeout_ms" not in given:
        options = replace(options, heartbeat_timeout_ms=round(1000 * section.heartbeat_timeout_s))
    if "join_timeout_ms" not in given:
        config = deepcopy(run.config)
        config.lighthouse.heartbeat_timeout_s = options.heartbeat_timeout_ms / 1000
        config.lighthouse.join_timeout_s = get(config, join_timeout_setting(run.written))
        options = replace(options, join_timeout_ms=round(1000 * join_timeout_s(config)))
    return options


def _warn_of_reach(host: str) -> None:
    if is_loopback(host):
        return
    with suppress(OSError, UnicodeError):  # listening reports a wrong host
        if is_loopback(str(socket.getaddrinfo(host, None)[0][4][0])):
            logging.warning(
                "%s is a loopback address here, which other machines cannot reach; give --bind IP:PORT", host
            )
        else:
            logging.warning(
                "anybody who can reach this port can evict islands; admit only your sites at the firewall"
            )


def _supervise(options: LighthouseOptions, config: RunConfig, overrides: Sequence[str]) -> int:
    start = [sys.executable, "-m", "torchtitan_diloco", "lighthouse"]
    if options.file:
        start += [str(options.file.absolute()), *overrides]
    start += [
        f"--min-replicas={options.min_replicas}",
        f"--join-timeout-s={options.join_timeout_ms / 1000}",
        f"--quorum-tick-s={options.quorum_tick_ms / 1000}",
        f"--heartbeat-timeout-s={options.heartbeat_timeout_ms / 1000}",
    ]

    def command(last_port: int) -> list[str]:
        """After a crash, the Lighthouse keeps a port that was chosen for it."""
        if not last_port:
            return [*start, f"--bind={options.bind}", *["--unattended"] * options.unattended]
        return [*start, f"--bind={options.bind.rpartition(':')[0]}:{last_port}", "--unattended"]

    def on_failure(why: str) -> None:
        from torchtitan_diloco.net.alerts import AlertPush

        push = AlertPush(config.alerts, config.job.name, None)
        push.add("hub_crashed", f"the Lighthouse is down, and its restart has failed ({why}); see its log")
        push.close()

    frozen_s = config.hub.freeze_timeout_s
    return supervise(command, options.port_file, on_failure, options.unattended, frozen_s, "Lighthouse")


def serve(options: LighthouseOptions, config: RunConfig, keeper: MarkKeeper | None) -> None:
    """Run the server until SIGTERM or SIGINT. With a ``keeper``, the islands' marks outlast it.

    Raises UserError: torchft missing, port taken, address not ours, stored marks that cannot be signed.
    """
    require_torchft()
    # At TorchFT's default, "info", it logs every quorum: gigabytes a week.
    os.environ.setdefault("RUST_LOG", "warn")
    with _stop_signals_blocked(), ExitStack() as stack:
        stored = keeper.load(config) if keeper else []
        if keeper:
            stack.enter_context(_failures_shown(keeper.folder))
        heartbeat = Heartbeat()
        server = _listen(options)
        stack.callback(server.shutdown)
        # The address contains the hostname even when bound to 127.0.0.1, so use only its port.
        port = server.address().rpartition(":")[2].rstrip("/")
        host = options.bind.rpartition(":")[0]
        own_address = f"http://{_OWN_HOST.get(host, host)}:{port}"
        if keeper:
            stack.enter_context(_marks_kept(keeper, stored, own_address))
        print(f"the Lighthouse listens on {host}:{port}", file=sys.stderr, flush=True)
        if options.port_file is not None:
            write_port(options.port_file, port)
        heartbeat.port = int(port)
        if config.alerts.ping_file:
            from torchtitan_diloco.net.alerts import Pings

            start_thread("pings", asyncio.run, Pings(config.alerts).run(), on_failure=report_only)
        signal.sigwait(STOP)


@contextmanager
def _failures_shown(folder: Path) -> Iterator[None]:
    """Have `status` of the run's ``folder`` show a thread's failure, until the Lighthouse starts again."""
    file = RunPaths(folder).lighthouse_alert

    def show(failure: ThreadFailure) -> None:
        with suppress(OSError):  # the log has the failure too
            folder.mkdir(parents=True, exist_ok=True)
            file.write_text(describe_failure(failure.error), errors="replace")

    with suppress(OSError):
        file.unlink()
    with watching_threads(show):
        yield


@contextmanager
def _marks_kept(keeper: MarkKeeper, stored: list[str], address: str) -> Iterator[None]:
    """Send the ``stored`` marks to the Lighthouse at ``address``, and store its marks until the end of this context."""
    for replica in stored:
        _compiled().LighthouseClient(address, connect_timeout=OWN_TIMEOUT).heartbeat(
            replica, timeout=OWN_TIMEOUT
        )
    is_ending = threading.Event()

    def keep() -> None:
        replicas = NewReplicas(address)
        is_last = False
        while not is_last:
            is_last = is_ending.wait(replicas.pause_s)
            keeper.keep(replicas.read())

    thread = start_thread("marks", keep, on_failure=report_only)
    try:
        yield
    finally:
        is_ending.set()
        thread.join()


@contextmanager
def _stop_signals_blocked() -> Iterator[None]:
    """Threads that start in this context inherit the mask, so that only ``sigwait`` takes these signals."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _compiled() -> Any:
    """Load TorchFT's extension module alone, because the package (0.2.0) imports torch needlessly."""
    package = importlib.util.find_spec("torchft")
    spec = PathFinder.find_spec(COMPILED, package.submodule_search_locations) if package is not None else None
    if spec is not None and spec.loader is not None and COMPILED not in sys.modules:
        sys.modules[COMPILED] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    return sys.modules.get(COMPILED) or importlib.import_module("torchft.coordination")


def _listen(options: LighthouseOptions) -> "LighthouseServer":
    host, _, port = options.bind.rpartition(":")
    if not host or not port.isdigit():
        raise UserError(
            f"--bind {options.bind}: not HOST:PORT; give for instance 127.0.0.1:29510, or 127.0.0.1:0 for a free port"
        )
    try:
        server: LighthouseServer = _compiled().LighthouseServer(
            bind=options.bind,
            min_replicas=options.min_replicas,
            join_timeout_ms=options.join_timeout_ms,
            quorum_tick_ms=options.quorum_tick_ms,
            heartbeat_timeout_ms=options.heartbeat_timeout_ms,
        )
    except RuntimeError as error:
        if "in use" in str(error):
            raise UserError(
                f"--bind {options.bind}: port {port} is taken on this machine; give another --bind HOST:PORT, "
                f"or {host}:0 for a free port"
            ) from None
        raise UserError(
            f"--bind {options.bind}: cannot listen there: {error}; give another --bind HOST:PORT"
        ) from None
    return server
