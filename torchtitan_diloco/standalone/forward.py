"""Let jobs without outbound network access reach a hub through this login node.

Runs an HTTP proxy that tunnels only to the given addresses. Set HTTPS_PROXY to the printed value, with `proxy` in the site
profile or a line in `slurm.setup`. The hub's certificate and the islands' tokens are verified end to end; the proxy does
not inspect traffic. It is stateless: after a restart, here or on another login node, islands only need to retry.

Use --detach or tmux. Forwarding 100 GB takes under a minute of CPU time, and the proxy is restarted if the site's CPU
limit kills it. Ask the centre first: jobs can reach login node ports on Leonardo, JUWELS and JUPITER, but many centres
object to long-running programs there, and we know of no rule that allows this one. To avoid such a program, exchange
through files: docs/guides/spool.md.
"""

import argparse
import contextlib
import os
import re
import shlex
import signal
import socket
import sys
import threading
import time
from typing import List, NoReturn, Sequence, Set, Tuple

USAGE = """torchtitan-diloco forward [--bind HOST[:PORT]] [--port PORT] [--detach] HUB[,HUB...]
       scripts/login_forward.sh [--port 29520] hub.example.org:443"""
ADDRESS = re.compile(r"(https://)?(\[[0-9a-f:.]+\]|[^][:/@,\s]+)(?::([0-9]{1,5}))?/?")
PORT = 29520
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
CHUNK_BYTES = 1 << 20
HEADER_LIMIT = 1 << 16
CONNECT_TIMEOUT_S = 30.0
PROBE_TIMEOUT_S = 5.0
LOG_FILE, ADDRESS_FILE = "forward.log", "forward.address"
RESTART_FILE = "restart-forward.sh"
PYTHON_VARIABLES = ("LD_LIBRARY_PATH", "PYTHONHOME")
"""An interpreter from an environment module may need these."""

Address = Tuple[str, int]


class UsageError(Exception):
    """The arguments are wrong. The message gives the remedy."""


def parse_address(text: str) -> Address:
    """Parse HOST:PORT or https://HOST[:PORT]. Raises ValueError."""
    match = ADDRESS.fullmatch(text.lower())
    if match is None or not (match[1] or match[3]) or not 0 < int(match[3] or 443) < 65536:
        raise ValueError(f"{text!r} is neither HOST:PORT nor https://HOST:PORT")
    return match[2].strip("[]"), int(match[3] or 443)


def _keep_alive(sock: socket.socket) -> None:
    """Probe an idle connection, so that no firewall forgets it. This file cannot import the package's `keep_alive`."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        for option, value in (
            (socket.TCP_KEEPIDLE, 15),
            (socket.TCP_KEEPINTVL, 15),
            (socket.TCP_KEEPCNT, 40),
        ):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def pump(source: socket.socket, sink: socket.socket) -> None:
    """Copy one direction of a tunnel until it ends."""
    try:
        if hasattr(os, "splice"):
            _splice(source, sink)
        else:
            for data in iter(lambda: source.recv(CHUNK_BYTES), b""):
                sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)
    except BaseException as error:
        for side in (source, sink):  # ends the other direction too
            with contextlib.suppress(OSError):
                side.shutdown(socket.SHUT_RDWR)
        if not isinstance(error, OSError):
            raise


def _splice(source: socket.socket, sink: socket.socket) -> None:
    """Let the kernel move the bytes, which saves this process most of its CPU time. Needs Linux and Python 3.10."""
    reader, writer = os.pipe()
    try:
        for count in iter(lambda: os.splice(source.fileno(), writer, CHUNK_BYTES), 0):
            while count:
                count -= os.splice(reader, sink.fileno(), count)
    finally:
        os.close(reader)
        os.close(writer)


def _read_request(client: socket.socket) -> List[str]:
    """Return the words of the request line, or none if the header is incomplete. Raises OSError."""
    header = b""
    while b"\r\n\r\n" not in header:
        data = client.recv(4096)
        if not data or len(header) > HEADER_LIMIT:
            return []
        header += data
    return header.split(b"\r\n")[0].decode("latin-1").split()


def _refuse(client: socket.socket, status: str) -> None:
    client.sendall(f"HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n".encode())


def tunnel(client: socket.socket, hubs: Set[Address]) -> None:
    """Serve one connection."""
    with client, contextlib.suppress(OSError):  # a client that hangs up or stays silent needs no message
        client.settimeout(CONNECT_TIMEOUT_S)
        request, target = _read_request(client), None
        if len(request) == 3 and request[0] in ("CONNECT", "OPTIONS"):
            host, _, port = request[1].lower().rpartition(":")
            target = next((hub for hub in hubs if (hub[0], str(hub[1])) == (host.strip("[]"), port)), None)
        if target is None:
            _refuse(client, "403 Forbidden")
            return
        if request[0] == "OPTIONS":  # from `running_forwarder`
            client.sendall(b"HTTP/1.1 204 Forwarded\r\nconnection: close\r\n\r\n")
            return
        try:
            hub = socket.create_connection(target, timeout=CONNECT_TIMEOUT_S)
        except OSError as error:
            print(f"{target[0]}:{target[1]}: {error}", file=sys.stderr, flush=True)
            _refuse(client, "502 Bad Gateway")
            return
        with hub:
            client.sendall(b"HTTP/1.1 200 Connection established\r\n\r\n")
            for side in (client, hub):
                side.settimeout(None)
                _keep_alive(side)
            back = threading.Thread(target=pump, args=(hub, client), daemon=True)
            back.start()
            pump(client, hub)
            back.join()


def listen(host: str, port: int) -> socket.socket:
    """Raises UsageError."""
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host, port))
        listener.listen(256)
    except OSError as error:
        listener.close()
        place = f"{host}, port {port}" if host else f"port {port}"
        raise UsageError(
            f"{place}: {error.strerror}; take another with --port or --bind, or end an earlier forwarder that has it"
        ) from None
    return listener


def _proxy(listener: socket.socket, hubs: Set[Address], announcement: str) -> NoReturn:
    """The forked process, which never returns to the supervisor's code."""
    try:
        with contextlib.suppress(OSError):  # the terminal may be gone by the time of a restart
            print(announcement, flush=True)
        while True:
            threading.Thread(target=tunnel, args=(listener.accept()[0], hubs), daemon=True).start()
    except (OSError, RuntimeError) as error:  # the site's limit on open files or threads
        print(f"the proxy has failed: {error}", file=sys.stderr, flush=True)
    finally:
        os._exit(1)


def supervise(listener: socket.socket, hubs: Set[Address], announcement: str) -> None:
    """Keep a proxy process running until a stop signal arrives. A new process has a new allowance of CPU time."""
    stops = {
        number for number in STOP_SIGNALS if signal.getsignal(number) != signal.SIG_IGN
    }  # as under nohup
    awaited = stops | {signal.SIGCHLD}
    signal.signal(signal.SIGCHLD, lambda *_: None)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    while True:
        try:
            child = os.fork()
        except OSError:  # the site's limit on processes or memory
            if signal.sigtimedwait(stops, 1):
                return
            continue
        if child == 0:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            _proxy(listener, hubs, announcement)
        ended = status = 0
        while not ended:
            if signal.sigwait(awaited) in stops:
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)
                return
            ended, status = os.waitpid(child, os.WNOHANG)
        cause = f"by signal {os.WTERMSIG(status)}" if os.WIFSIGNALED(status) else "with an error"
        with contextlib.suppress(OSError):
            print(f"ended {cause}, started again", file=sys.stderr, flush=True)
        time.sleep(1)


def recorded_address() -> str:
    """Return the URL in ``ADDRESS_FILE``, or "" if there is none."""
    try:
        with open(ADDRESS_FILE) as file:
            return file.read().strip()
    except (OSError, ValueError):
        return ""


def running_forwarder(hubs: Set[Address]) -> str:
    """Return the URL in ``ADDRESS_FILE`` if a forwarder answers there and serves all the hubs, or else ""."""
    url = recorded_address()
    try:
        address = parse_address(url[len("http://") :])
        for host, port in hubs:
            with socket.create_connection(address, timeout=PROBE_TIMEOUT_S) as proxy:
                proxy.sendall(f"OPTIONS {host}:{port} HTTP/1.1\r\n\r\n".encode())
                if _read_request(proxy)[1:] != ["204", "Forwarded"]:
                    return ""
    except (OSError, ValueError):
        return ""
    return url


def record_address(url: str) -> None:
    """Raises UsageError."""
    before = recorded_address()
    if before == url:  # a restart must also work on a full disk
        return
    if before:
        print(
            f"warning: the forwarder was at {before}; jobs that were given that address cannot reach this one",
            file=sys.stderr,
        )
    try:
        with open(ADDRESS_FILE, "w") as file:
            file.write(url + "\n")
    except OSError as error:
        raise UsageError(
            f"{ADDRESS_FILE} cannot be written: {error.strerror}; change to another folder"
        ) from None


def write_restart_script(name: str, arguments: Sequence[str]) -> str:
    """Write a script that repeats this start, and return the advice to print.

    cron provides neither the working directory nor the variables of the user's shell, so the script sets them.
    """
    path = os.path.abspath(name)
    cron = "*/5 * * * * " + shlex.quote(path).replace("%", r"\%") + " >/dev/null"
    lines = [
        "#!/bin/sh",
        "# Written by `forward --detach`. This crontab line restarts the forwarder after a reboot:",
        "# " + cron.replace("\n", " "),
        f"cd {shlex.quote(os.getcwd())} || exit 2",
        *(f"export {key}={shlex.quote(os.environ[key])}" for key in PYTHON_VARIABLES if key in os.environ),
        "exec " + " ".join(map(shlex.quote, [sys.executable, os.path.abspath(__file__), *arguments])),
    ]
    unfinished = f"{path}.{os.getpid()}"
    try:
        with open(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o700), "wb") as file:
            file.write(os.fsencode("\n".join(lines) + "\n"))
        os.replace(unfinished, path)
    except OSError as error:  # a full disk must not prevent the start
        with contextlib.suppress(OSError):
            os.unlink(unfinished)
        return f"warning: {name}, which restarts the forwarder after a reboot, cannot be written: {error.strerror}"
    return f"To restart it after a reboot, add this line with `crontab -e` on this node, until the run ends:\n{cron}"


def detach(announcement: str, advice: str) -> None:
    """Return in a child process that outlives the terminal. The parent prints the announcement and exits with 0."""
    try:
        log_file = open(LOG_FILE, "a")  # noqa: SIM115
    except OSError as error:
        raise UsageError(
            f"{LOG_FILE} cannot be written: {error.strerror}; change to another folder"
        ) from None
    child = os.fork()
    if child:
        print(f"{announcement}; process {child} logs to {LOG_FILE}\n{advice}", flush=True)
        os._exit(0)
    os.setsid()
    with open(os.devnull) as nothing, log_file:
        for number, file in enumerate((nothing, log_file, log_file)):
            os.dup2(file.fileno(), number)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="torchtitan-diloco forward",
        usage=USAGE,
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument(
        "hubs",
        metavar="HUB",
        help="The hub's address, as HOST:PORT or https://HOST:PORT. List all of transport.urls and the hub's workers, "
        "separated by commas.",
    )
    parser.add_argument(
        "--bind",
        default="",
        metavar="HOST[:PORT]",
        help="Address to listen on. (default: all addresses of this node)",
    )
    parser.add_argument("--port", type=int, help=f"Port to listen on; 0 takes a free port. (default: {PORT})")
    parser.add_argument(
        "--detach",
        action="store_true",
        help=f"Write the address to {ADDRESS_FILE} and continue in the background, logging to {LOG_FILE}. "
        "Nothing is started if the forwarder at that address still serves these hubs. "
        f"Also write {RESTART_FILE}, with which cron can restart the forwarder after a reboot.",
    )
    return parser


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Exits with 2 after a usage error."""
    parser = make_parser()
    options = parser.parse_args(argv)
    try:
        options.hubs = {parse_address(text) for text in options.hubs.split(",")}
    except ValueError as error:
        parser.error(str(error))
    with_port = re.fullmatch(r"(\[.*\]|[^:]*):([0-9]+)", options.bind)
    if with_port:
        if options.port not in (None, int(with_port[2])):
            parser.error(
                f"--bind {options.bind} and --port {options.port} name different ports; give only one"
            )
        options.bind, options.port = with_port[1].strip("[]"), int(with_port[2])
    options.port = PORT if options.port is None else options.port
    if not 0 <= options.port < 65536:
        parser.error(f"--port {options.port}: give a port from 0 to 65535")
    return options


def run(argv: Sequence[str]) -> int:
    options = parse(argv)
    hubs = options.hubs
    url = running_forwarder(hubs) if options.detach else ""
    if url:
        print(f"the forwarder at {url} is still running")
        return 0
    with listen(options.bind, options.port) as listener:
        host = socket.getfqdn() if options.bind in ("", "0.0.0.0", "::") else options.bind
        host = f"[{host}]" if ":" in host else host
        port = listener.getsockname()[1]
        url = f"http://{host}:{port}"
        if options.detach:
            record_address(url)
            # The script names the port, because jobs keep the address that they were given.
            targets = ",".join(
                f"[{name}]:{at}" if ":" in name else f"{name}:{at}" for name, at in sorted(hubs)
            )
            arguments = ["--detach", f"--bind={options.bind}", f"--port={port}", "--", targets]
            detach(f"the forwarder listens at {url}", write_restart_script(RESTART_FILE, arguments))
        supervise(listener, hubs, f"HTTPS_PROXY={url}")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(run(sys.argv[1:]))
    except UsageError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
