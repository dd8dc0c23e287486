"""`hub serve --restart`: run the hub as a child process, and start it again when it ends or freezes.

The hub's heartbeats let the supervisor tell a frozen hub from a busy one. A heartbeat is the hub's port, or 0 before it
listens. It travels through a pipe, which also works on a full disk.

`lighthouse --restart` runs the Lighthouse in the same way.
"""

import asyncio
import faulthandler
import logging
import os
import signal
import struct
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from torchtitan_diloco.config.folders import hub_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import EXIT_DONE, EXIT_FAILED, EXIT_USAGE
from torchtitan_diloco.hub.core.membership import ActiveClock
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.network import write_port
from torchtitan_diloco.util.process import Child
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

EXIT_REPLACED = 3
"""Exit code of `hub serve` when another hub has taken over. A restart would make the two take turns forever."""
FIRST_DELAY_S, LONGEST_DELAY_S = 1.0, 60.0
STABLE_S = 600.0
"""Running time after which the next delay is the shortest again."""
KILL_S = 120.0
"""Time in which a killed hub must have released its memory and ended."""
POLL_S = 0.1

HEARTBEAT_PIPE = "TORCHTITAN_DILOCO_SUPERVISOR_FD"
"""Environment variable with the descriptor of the pipe."""
SHOW_STACKS = signal.SIGUSR2
"""Makes a supervised hub log the stacks of its threads."""
BEAT = struct.Struct("H")
BEAT_S = 0.25
BUSY_TIMEOUTS = 5
"""The number of timeouts for which a hub may compute without a heartbeat, before that counts as an endless loop."""


class Heartbeat:
    """The hub's end of the pipe. It does nothing in a process without a supervisor.

    While the hub serves, its event loop sends the heartbeats. Before and after that a thread does, because loading and
    saving a large state have no time limit.

    Attributes:
        port: The port on which the hub listens, or 0.
    """

    def __init__(self) -> None:
        self.port = 0
        self._is_serving = False
        self._pipe = int(os.environ.pop(HEARTBEAT_PIPE, -1))
        if self._pipe >= 0:
            os.set_blocking(self._pipe, False)
            faulthandler.register(SHOW_STACKS)
            start_thread("heartbeat", self._beat_outside_loop, on_failure=report_only)

    async def beat_in_loop(self) -> None:
        """Send the heartbeats from the running event loop, until the task is cancelled."""
        self._is_serving = True
        try:
            while self._pipe >= 0:
                self._beat()
                await asyncio.sleep(BEAT_S)
        finally:
            self._is_serving = False

    def _beat_outside_loop(self) -> None:
        while True:
            if not self._is_serving:
                self._beat()
            time.sleep(BEAT_S)

    def _beat(self) -> None:
        with suppress(OSError):  # the supervisor is suspended or gone
            os.write(self._pipe, BEAT.pack(self.port))


class HeartbeatMonitor:
    """The supervisor's end of the pipe. Call ``poll`` several times a second.

    Attributes:
        port: The port on which the hub listens, or 0.
    """

    def __init__(self, pid: int, pipe: int, timeout_s: float) -> None:
        """A ``timeout_s`` of 0 never takes the hub for frozen."""
        self.port = 0
        self._pid = pid
        self._pipe = pipe
        self._timeout_s = timeout_s
        self._now = ActiveClock()  # a pause of the whole machine does not count
        self._beat_at = self._active_at = self._now()
        self._cpu_s = 0.0
        os.set_blocking(pipe, False)

    def poll(self) -> str:
        """Read the heartbeats. Return how the hub is frozen, or "" if it is not."""
        now = self._now()
        with suppress(BlockingIOError):  # no heartbeat has arrived
            if beats := os.read(self._pipe, 4096 * BEAT.size):
                (self.port,) = BEAT.unpack(beats[-BEAT.size :])
                self._beat_at = self._active_at = now
        silent_s = now - self._beat_at
        if not self._timeout_s or silent_s < 2 * BEAT_S:
            return ""
        # A long call in the event loop sends no heartbeat either, but unlike a blocked one it uses CPU time.
        if (cpu_s := self._main_thread_cpu_s()) != self._cpu_s:
            self._cpu_s = cpu_s
            self._active_at = now
        if now - self._active_at > self._timeout_s:
            return f"has been frozen for {silent_s:.0f} s"
        if silent_s > BUSY_TIMEOUTS * self._timeout_s:
            return f"has been computing for {silent_s:.0f} s without serving"
        return ""

    def _main_thread_cpu_s(self) -> float:
        with suppress(psutil.Error):  # the hub has just ended
            for thread in psutil.Process(self._pid).threads():
                if thread.id == self._pid:
                    return float(thread.user_time + thread.system_time)
        return self._cpu_s


def supervise(
    command: Callable[[int], Sequence[str]],
    port_file: Path | None = None,
    on_failure: Callable[[str], None] = lambda why: None,
    unattended: bool = False,
    freeze_timeout_s: float = 0.0,
    name: str = "hub",
) -> int:
    """Run the hub until a stop signal, and return the exit code. Main thread only.

    Args:
        command: Given the port on which the hub last listened, or 0, returns a command that sends a ``Heartbeat``.
        port_file: Receives the port whenever the hub listens.
        on_failure: Called with the reason when a restart ends before the hub listens, once per outage.
        unattended: Repeat the first start too if it fails.
        freeze_timeout_s: See ``HeartbeatMonitor``.
        name: What the messages call the server.
    """
    stops: list[int] = []
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, lambda received, _: stops.append(received))
    last_port = 0
    ends = 0
    delay_s = FIRST_DELAY_S

    def on_listening(port: int) -> None:
        nonlocal last_port, ends
        last_port = port
        ends = 0
        if port_file is not None:
            write_port(port_file, port)

    while not stops:
        began = time.monotonic()
        try:
            code, why = _run_once(
                command(last_port), lambda: bool(stops), on_listening, on_failure, freeze_timeout_s, name
            )
        except OSError as error:  # the host is out of memory, or the environment is being replaced
            code = EXIT_FAILED
            why = f"the {name} cannot be started: {error}"
        if stops and code == -signal.SIGTERM:  # it was still importing
            break
        if stops or code == EXIT_REPLACED or not (last_port or unattended):
            if code not in (EXIT_DONE, EXIT_REPLACED, EXIT_USAGE):  # the hub has explained those itself
                logger.error("%s", why)
            return code if code >= 0 else EXIT_FAILED
        if time.monotonic() - began >= STABLE_S:
            delay_s = FIRST_DELAY_S
        logger.warning("%s; starting it again in %g s", why, delay_s)
        ends += 1
        if ends == 2:
            on_failure(why)
        restart_at = time.monotonic() + delay_s
        while not stops and time.monotonic() < restart_at:
            time.sleep(POLL_S)
        delay_s = min(2 * delay_s, LONGEST_DELAY_S)
    return EXIT_DONE


def _run_once(
    command: Sequence[str],
    should_stop: Callable[[], bool],
    on_listening: Callable[[int], None],
    on_failure: Callable[[str], None],
    freeze_timeout_s: float,
    name: str,
) -> tuple[int, str]:
    """Return the hub's exit code or its negated signal, and a description of its end. Raises OSError."""
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"):
        # In a session of its own, the hub gets one signal for Ctrl-C. A second one could interrupt its save.
        hub = Child(
            command,
            env=os.environ | {HEARTBEAT_PIPE: str(writer)},
            pass_fds=[writer],
            own_session=True,
            parent_death_signal=signal.SIGTERM,
        )
        try:
            logger.info("started the %s as process %d", name, hub.pid)
            monitor = HeartbeatMonitor(hub.pid, reader, freeze_timeout_s)
            if frozen := _watch(hub, monitor, should_stop, on_listening):
                _kill_frozen(hub, f"the {name} {frozen}", on_failure)
                return -signal.SIGKILL, f"the {name} was frozen"
        finally:
            hub.stop(grace_s=None)  # children of a killed hub could hold its ports and locks
    code = hub.returncode
    return code, f"the {name} exited with {code}" if code >= 0 else f"the {name} was killed by signal {-code}"


def _watch(
    hub: Child,
    monitor: HeartbeatMonitor,
    should_stop: Callable[[], bool],
    on_listening: Callable[[int], None],
) -> str:
    """Wait until the hub ends, and return "", or until it freezes, and return how. It can also freeze while it stops."""
    is_listening = is_stopping = False
    while hub.poll() is None:
        if frozen := monitor.poll():
            return frozen
        if monitor.port and not is_listening:
            is_listening = True
            on_listening(monitor.port)
        if should_stop() and not is_stopping:
            is_stopping = True
            hub.terminate()
            hub.send_signal(signal.SIGCONT)  # so that a suspended hub saves too
        time.sleep(POLL_S)
    return ""


def _kill_frozen(hub: Child, how: str, on_failure: Callable[[str], None]) -> None:
    logger.error("%s (hub.freeze_timeout_s); killing process %d", how, hub.pid)
    hub.send_signal(SHOW_STACKS)
    time.sleep(5 * POLL_S)
    hub.kill()
    if hub.wait_at_most(KILL_S) is None:
        why = f"process {hub.pid} is frozen and cannot be killed, as when a file system hangs"
        logger.error("%s", why)
        on_failure(why)


def push_failure(config: RunConfig, why: str) -> None:
    """Raise the alert for a hub that cannot do so itself. The hub ends it once it is back."""
    from torchtitan_diloco.net.alerts import AlertPush

    push = AlertPush(config.alerts, config.job.name, HubPaths(hub_folder(config)).alerts)
    push.add("hub_crashed", f"the hub is down, and its restart has failed ({why}); see its log")
    push.close()
