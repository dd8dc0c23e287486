"""`torchtitan-diloco lighthouse`: TorchFT's quorum server, bound to loopback by default."""

import importlib.util
import os
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import tyro

from torchtitan_diloco.cli.arguments import (
    Also,
    Parser,
    shown,
)
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.launcher.checks import require_torchft
from torchtitan_diloco.net.port_file import write_port

if TYPE_CHECKING:
    from torchft.coordination import LighthouseServer

COMPILED = "torchft._torchft"


def _milliseconds(words: list[str]) -> int:
    """Parse seconds into TorchFT's unit. Raises ValueError."""
    milliseconds = 1000 * float(words[0])
    if not (milliseconds == 0 or 1 <= milliseconds < 2**63):
        raise ValueError(f"give a number of seconds, at least 0.001, not {words[0]}")
    return round(milliseconds)


def _seconds(milliseconds: str) -> str:
    return str(int(milliseconds) / 1000)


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
    """Start a TorchFT Lighthouse and serve until SIGTERM or SIGINT. Logs go to stderr."""

    bind: Annotated[str, shown("HOST:PORT")] = "127.0.0.1:29510"
    """Address to listen on; port 0 takes a free port. Keep it private, because anybody who can reach it can evict
    islands.
    """
    min_replicas: Annotated[int, shown("N")] = 1
    """Number of islands that a quorum needs."""
    join_timeout_ms: Annotated[
        Milliseconds, shown("SECONDS", name="join-timeout-s"), Also("--join-timeout-ms", _seconds)
    ] = 1000
    """How long a quorum waits for islands that send heartbeats but have not yet requested the quorum."""
    quorum_tick_ms: Annotated[
        Milliseconds, shown("SECONDS", name="quorum-tick-s"), Also("--quorum-tick-ms", _seconds)
    ] = 100
    """Time between two checks for a quorum."""
    heartbeat_timeout_ms: Annotated[
        Milliseconds, shown("SECONDS", name="heartbeat-timeout-s"), Also("--heartbeat-timeout-ms", _seconds)
    ] = 5000
    """Time without a heartbeat after which an island is evicted."""
    port_file: Annotated[Path | None, shown("PATH", "no file")] = None
    """Write the server's port to this file once it listens."""


PARSER = Parser[LighthouseOptions]("lighthouse", LighthouseOptions)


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
    serve(PARSER.parse(argv)[0])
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
            f"--bind {options.bind}: not HOST:PORT; give for instance 127.0.0.1:29510, or 127.0.0.1:0 for a free port"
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
