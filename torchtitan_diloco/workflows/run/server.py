"""Select the rendezvous server of a local run (Lighthouse, hub or none), and run it as a child process on a free port."""

import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.request import getproxies

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import EXIT_USAGE, UserError
from torchtitan_diloco.net.reachability import host_and_port, why_unreachable
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.util.process import LAUNCHER_PID
from torchtitan_diloco.util.versions import has_torchft
from torchtitan_diloco.workflows.run.supervisor import LoggedChild

START_WAIT_S = 60.0
STOP_WAIT_S = 20.0
REACH_WAIT_S = 3.0
RESTART_DELAY_S = 1.0
MOST_MISTAKES = 3
"""Consecutive exits for invalid input after which a server is not restarted. One may be a port that is still in use."""
_MARK = "TORCHTITAN_DILOCO_SERVER"


@dataclass(frozen=True, slots=True)
class Kind:
    """A server type.

    Attributes:
        command: Subcommand and options, without the address and port file.
        bind: Option that sets the listening address.
        setting: Configuration key that gives islands the address.
        saves: Whether the server saves state on exit.
        first_options: Options for the first launch only, not for restarts.
    """

    name: str
    command: Sequence[str]
    bind: str
    setting: str
    saves: bool = False
    first_options: Sequence[str] = ()


def server_of(config: RunConfig) -> Kind | None:
    """Return the server that the run's method and transport need, or None if islands train independently."""
    if config.semi_sync.traits.standalone:
        return None
    if not config.semi_sync.traits.per_step and config.transport.traits.uses_hub:
        return hub(run_folder(config))
    command = [
        *("lighthouse", "--min-replicas", "1"),
        *("--join-timeout-s", f"{join_timeout_s(config):.3f}"),
        *("--heartbeat-timeout-s", f"{config.lighthouse.heartbeat_timeout_s:.3f}"),
    ]
    return Kind("Lighthouse", command, "--bind", "lighthouse.address")


def given_address(config: RunConfig, kind: Kind) -> str:
    """Return the address of the user's own server, or "" if `run` starts one."""
    return ",".join(config.transport.urls) if kind.name == "hub" else config.lighthouse.address


def require_server(config: RunConfig, kind: Kind) -> None:
    """Raise UserError if the server cannot be started or reached."""
    transport = config.transport
    if kind.name == "hub":
        if transport.traits.hub_files and (not transport.dir or transport.dir not in config.hub.spools):
            raise UserError(
                'transport.kind = "spool": `run` starts the islands and the hub on this machine, so transport.dir '
                f"and hub.spools must name the same folder; they are {transport.dir!r} and {config.hub.spools}"
            )
        # A direct probe is inconclusive behind a proxy or with fallback addresses.
        if len(transport.urls) == 1 and not getproxies():
            require_reachable(transport.urls[0], kind.setting, "hub serve FILE.toml --hub.bind")
    elif config.lighthouse.address:
        require_reachable(config.lighthouse.address, kind.setting, "lighthouse --bind")
    else:
        require_torchft()


def join_timeout_s(config: RunConfig) -> float:
    """Return how long a quorum waits for an island that sends heartbeats but has not joined."""
    if not config.semi_sync.traits.per_step:
        return config.lighthouse.join_timeout_s
    # Such an island is still in its inner step. A shorter timeout would drop it from the quorum.
    return max(config.lighthouse.join_timeout_s, config.transport.exchange_timeout_s)


def require_torchft() -> None:
    if not has_torchft():
        raise UserError(
            "lighthouse: torchft is not installed (it has no aarch64 wheel, and none for Python 3.14 or newer); use "
            'transport.kind = "hub" (--transport.kind hub), or Python 3.13 on x86-64'
        )


def require_reachable(address: str, setting: str, command: str, wait_s: float = REACH_WAIT_S) -> None:
    """Raise UserError unless ``address`` accepts connections. The error names ``setting`` and suggests ``command``."""
    place = host_and_port(address)
    if place is None:
        raise UserError(
            f"{setting}: {address!r} is not an address; give http://HOST:PORT, or leave it empty for a local server"
        )
    if why := why_unreachable(address, wait_s):
        host, port = place
        raise UserError(
            f"{setting}: nothing answers at {address} ({why}); start "
            f"`torchtitan-diloco {command} {host}:{port}` there, correct the address, "
            "or leave it out and `run` starts one"
        )


def hub(folder: Path) -> Kind:
    """Describe the hub of the run whose configuration is in ``folder``."""
    # The hub serves one account's processes with its token, on loopback, which no certificate covers.
    local = [word for key in ("cert", "key", "tokens", "worker_urls") for word in (f"--hub.{key}", "")]
    without_alerts = ["--alerts.webhook_file", "", "--alerts.command", ""]  # `run` sends them
    without_alerts += ["--milestones.command", "", "--milestones.export", "false"]  # and does these
    without_alerts += ["--alerts.ping_file", ""]  # its pings would hide the death of the real hub
    without_mirrors = ["--hub.mirrors", "[]"]  # they would delete the real hub's replies at the sites
    return Kind(
        "hub",
        ["hub", "serve", str(RunPaths(folder).config), *local, *without_alerts, *without_mirrors],
        "--hub.bind",
        "transport.urls",
        saves=True,
        first_options=["--resume-together"],
    )


class LocalServer:
    """A server child process that is restarted on the same port if it dies."""

    def __init__(self, folder: Path, kind: Kind, run_id: tuple[str, str]) -> None:
        """Start the server. ``run_id`` is the name and value of the run id's environment variable."""
        self._folder = folder
        self._kind = kind
        self._run_id = run_id
        self._start_again_at: float | None = None
        self._port = self._mistakes = 0
        self.mistake = ""
        """The error for which the server is no longer restarted, if any."""
        self._child = self._start(kind.first_options)
        self._port = self._wait_for_port()

    @property
    def address(self) -> str:
        return f"http://127.0.0.1:{self._port}"

    def keep_alive(self) -> str | None:
        """Restart the server if it died. Return a status message, or None."""
        name = self._kind.name
        if self._start_again_at is not None:
            if time.monotonic() >= self._start_again_at:
                self._start_again_at = None
                self._child = self._start()
                return f"{name} started again"
        elif not self.mistake and (code := self._child.poll()) is not None:
            # A hub that another has replaced also returns, because the islands know only its port.
            self._mistakes = self._mistakes + 1 if code == EXIT_USAGE else 0
            if self._mistakes == MOST_MISTAKES:
                self.mistake = (
                    f"the {name} cannot continue; last line of {self._child.log}:\n{self._child.log_tail(1)}"
                )
                return f"{name} ended with code {code} again; each island saves and leaves"
            self._start_again_at = time.monotonic() + RESTART_DELAY_S
            return f"{name} ended with code {code}, see {self._child.log}; starting it again"
        return None

    def kill(self, down_s: float) -> None:
        """Kill the server. ``keep_alive`` restarts it after ``down_s`` seconds."""
        self._child.kill_tree()
        self._start_again_at = time.monotonic() + down_s

    def signal(self, number: int) -> None:
        """Signal the server, if it is running, but not its children."""
        self._child.send_signal(number)

    def stop(self) -> str | None:
        """Stop the server gracefully, or kill it after a timeout. Return a warning if its state may be unsaved."""
        ran = self._child.poll() is None
        code = self._child.stop(STOP_WAIT_S)
        self._port_file.unlink(missing_ok=True)  # left by a restart
        if code == 0 or not ran or not self._kind.saves:
            return None
        how = f"ended with code {code}" if code is not None else f"was killed after {STOP_WAIT_S:.0f} s"
        return (
            f"the {self._kind.name} {how}, so its last state may not be saved; islands restore it when the run resumes; "
            f"last line of {self._child.log}:\n{self._child.log_tail(1)}"
        )

    @property
    def _port_file(self) -> Path:
        return self._folder / f".{self._kind.name.lower()}-port.{os.getpid()}"

    def _start(self, options: Sequence[str] = ()) -> LoggedChild:
        mark = (_MARK, str(self._folder))
        environment = {k: v for k, v in os.environ.items() if not k.startswith("TORCHFT_")}
        environment |= {"PYTHONUNBUFFERED": "1", LAUNCHER_PID: str(os.getpid()), mark[0]: mark[1]}
        environment[self._run_id[0]] = self._run_id[1]
        return LoggedChild(
            [
                *(sys.executable, "-m", "torchtitan_diloco", *self._kind.command, *options),
                *(self._kind.bind, f"127.0.0.1:{self._port}", "--port-file", str(self._port_file)),
            ],
            environment=environment,
            log=RunPaths(self._folder).server_log(self._kind.name),
            mark=mark,
        )

    def _wait_for_port(self) -> int:
        deadline = time.monotonic() + START_WAIT_S
        try:
            while not self._port_file.exists():
                if (code := self._child.poll()) is not None or time.monotonic() > deadline:
                    self._child.kill_tree()
                    what = (
                        f"ended with code {code}"
                        if code is not None
                        else f"did not listen within {START_WAIT_S:.0f} s"
                    )
                    raise UserError(
                        f"{self._kind.setting} is empty, so a {self._kind.name} was started here, but it {what}; "
                        f"last lines of {self._child.log}:\n{self._child.log_tail(6)}"
                    )
                time.sleep(0.05)
            return int(self._port_file.read_text())
        finally:
            self._port_file.unlink(missing_ok=True)
