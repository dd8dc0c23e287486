"""`torchtitan-diloco lighthouse`: TorchFT's quorum server, bound to loopback by default."""

import importlib.util
import os
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path
from typing import TYPE_CHECKING

import tyro

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.launcher.checks import require_torchft
from torchtitan_diloco.net.port_file import write_port

if TYPE_CHECKING:
    from torchft.coordination import LighthouseServer

COMPILED = "torchft._torchft"


@dataclass(kw_only=True, slots=True)
class LighthouseOptions:
    """Start a TorchFT Lighthouse and serve until SIGTERM or SIGINT. It logs on stderr."""

    bind: str = "127.0.0.1:29510"
    """HOST:PORT to listen on; port 0 takes a free one. Anybody who can reach it can evict islands: keep it private."""

    min_replicas: int = 1
    """Islands needed for a quorum."""

    join_timeout_ms: int = 1000
    """How long a quorum waits for islands that heartbeat but have not asked for it."""

    quorum_tick_ms: int = 100
    """Interval between quorum checks."""

    heartbeat_timeout_ms: int = 5000
    """An island without a heartbeat for this long counts as gone."""

    port_file: Path | None = None
    """Write the port here once the server listens."""


def serve(options: LighthouseOptions) -> None:
    """Run the server until SIGTERM or SIGINT.

    Raises UserError: torchft missing, port taken, address not ours.
    """
    require_torchft()
    os.environ.setdefault(
        "RUST_LOG", "warn"
    )  # at TorchFT's default, "info", it logs every quorum: gigabytes a week
    # Blocked before the server's threads exist, so that all of them inherit it and only sigwait takes these signals.
    stop = {signal.SIGTERM, signal.SIGINT}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, stop)
    try:
        _serve_until(stop, options)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _serve_until(stop: set[signal.Signals], options: LighthouseOptions) -> None:
    server = _listen(options)
    try:
        # The address contains the hostname even when bound to 127.0.0.1, so use only its port.
        port = server.address().rpartition(":")[2].rstrip("/")
        host = options.bind.rpartition(":")[0]
        print(f"the Lighthouse listens on {host}:{port}", file=sys.stderr, flush=True)
        if options.port_file is not None:
            write_port(options.port_file, port)
        signal.sigwait(stop)
    finally:
        server.shutdown()


def main(argv: Sequence[str]) -> int:
    """Run the command and return the exit code."""
    serve(tyro.cli(LighthouseOptions, args=list(argv), prog="torchtitan-diloco lighthouse"))
    return 0


def _server_class() -> "type[LighthouseServer]":
    """Load the server class from TorchFT's extension module, because the package (0.2.0) imports torch needlessly."""
    package = importlib.util.find_spec("torchft")
    spec = PathFinder.find_spec(COMPILED, package.submodule_search_locations) if package is not None else None
    if spec is not None and spec.loader is not None and COMPILED not in sys.modules:
        sys.modules[COMPILED] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    if COMPILED in sys.modules:
        return sys.modules[COMPILED].LighthouseServer
    from torchft.coordination import LighthouseServer

    return LighthouseServer


def _listen(options: LighthouseOptions) -> "LighthouseServer":
    host, _, port = options.bind.rpartition(":")
    if not host or not port.isdigit():
        raise UserError(
            f"--bind {options.bind}: not HOST:PORT; for instance 127.0.0.1:29510, or 127.0.0.1:0 for a free port"
        )
    try:
        return _server_class()(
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


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except UserError as mistake:
        print(mistake, file=sys.stderr)
        sys.exit(2)
