"""Find the Lighthouse and check that it is reachable, before any slow imports."""

import os
import re
import socket
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.errors import Finding, Unanswered, UserError, os_reason
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.util.process import LAUNCHER_PID

WAIT_S = 30.0
"""How long an island waits for a Lighthouse that was started with it, or is being started again."""
NO_SPOOL_FOLDER = Finding(
    'transport.dir is empty: with transport.kind = "spool" it names the folder that is mirrored to the hub',
    "set it, here or with --transport.dir",
    severity="error",
)
TRY_S = 3.0
RETRY_S = 0.5


def host_and_port(address: str) -> tuple[str, int] | None:
    """Parse http://HOST:PORT or HOST:PORT; None for anything else."""
    try:
        parts = urlsplit(address if "//" in address else f"http://{address}")
        return (parts.hostname, parts.port) if parts.hostname and parts.port else None
    except ValueError:
        return None


def why_unreachable(address: str, timeout_s: float = TRY_S) -> str:
    """Try to connect once. Return "" on success, otherwise the reason."""
    place = host_and_port(address)
    if place is None:
        return "not an address"
    try:
        socket.create_connection(place, timeout=timeout_s).close()
    except OSError as error:
        return os_reason(error)
    return ""


def no_spool_folder(config: RunConfig) -> bool:
    """Whether an island of this configuration would lack the folder that it exchanges through."""
    return config.transport.traits.hub_files and needs_hub(config) and not config.transport.dir


def missing_rendezvous(config: RunConfig) -> Finding | None:
    """Return the problem if a setting needed to find the other islands is missing."""
    if no_spool_folder(config):
        return NO_SPOOL_FOLDER
    if config.transport.traits.hub_http and needs_hub(config) and not config.transport.urls:
        # Reachability is checked on join, because the hub may be accessible only through a proxy.
        return Finding(
            "transport.urls is empty",
            'start a hub with `torchtitan-diloco hub serve FILE.toml` and give its address (["http://HOST:PORT"])',
        )
    address = config.lighthouse.address
    if not needs_lighthouse(config):
        return None
    if not address:
        return Finding(
            "lighthouse.address is empty",
            "start one with `torchtitan-diloco lighthouse` and give its address (http://HOST:PORT), or set "
            'semi_sync.method = "none" to train one island alone',
        )
    if not host_and_port(address):
        return Finding(f"lighthouse.address = {address}", "write it as http://HOST:PORT")
    return None


def moved_address(config: RunConfig) -> str:
    """Return the address in the run's ``lighthouse.address``, or "" if there is none. `run` chooses the Lighthouse itself.

    Raises Unanswered for an unusable file, so that a typo in it cancels no job.
    """
    if not needs_lighthouse(config) or LAUNCHER_PID in os.environ:
        return ""
    file = RunPaths(run_folder(config)).lighthouse_address
    try:
        address = file.read_text("utf-8-sig", errors="replace").strip()
    except (FileNotFoundError, NotADirectoryError, UnicodeEncodeError):  # other checks report such a path
        return ""
    except OSError as error:
        raise Unanswered(f"{file} cannot be read: {error.strerror}; make it readable, or remove it") from None
    if not (re.fullmatch(r"http://[\w.:\[\]-]+/?", address, re.ASCII) and host_and_port(address)):
        raise Unanswered(
            f"{file} must hold only the Lighthouse's address, as http://HOST:PORT; correct or remove it"
        )
    return address


def await_lighthouse(
    config: RunConfig,
    say: Callable[[str], None],
    *,
    now: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Wait for a Lighthouse where this run needs one; ``say`` takes one line when it is not there at once.

    Raises Unanswered when there is none within ``WAIT_S`` or lighthouse.patience_s, whichever is shorter.
    """
    if problem := missing_rendezvous(config):
        raise UserError(problem)
    if not needs_lighthouse(config):
        return
    address = config.lighthouse.address
    source = (
        str(RunPaths(run_folder(config)).lighthouse_address)
        if address == moved_address(config)
        else "lighthouse.address"
    )
    limit_s = min(WAIT_S, config.lighthouse.patience_s)
    deadline, reported = now() + limit_s, False
    while why := why_unreachable(address):
        if now() > deadline:
            raise Unanswered(
                f"{source} = {address}: no Lighthouse answers there within {limit_s:g} s ({why}); start one with "
                "`torchtitan-diloco lighthouse` or correct the address"
            )
        if not reported:
            reported = True
            say(f"waiting at most {limit_s:g} s for the Lighthouse at {address} ({source}): {why}")
        sleep(RETRY_S)


def needs_lighthouse(config: RunConfig) -> bool:
    """Whether the run needs a Lighthouse. Known only for built-in methods and transports."""
    method = config.semi_sync.method
    return method_traits(method).per_step or (
        method_traits(method).outer_loop and config.transport.traits.peer_to_peer
    )


def needs_hub(config: RunConfig) -> bool:
    """Whether the islands of this run meet at a hub."""
    return config.semi_sync.traits.outer_loop and config.transport.traits.uses_hub
