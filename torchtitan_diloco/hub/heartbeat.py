"""The hub's heartbeats to its supervisor, `hub serve --restart`, from which that tells a frozen hub from a busy one.

A heartbeat is the hub's port, or 0 before it listens. It travels through a pipe, which also works on a full disk.
"""

import asyncio
import faulthandler
import os
import signal
import struct
import time
from contextlib import suppress

import psutil

from torchtitan_diloco.hub.core.timeouts import ActiveClock
from torchtitan_diloco.util.runtime import report_only, start_thread

PIPE = "TORCHTITAN_DILOCO_SUPERVISOR_FD"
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
        self._pipe = int(os.environ.pop(PIPE, -1))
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
        with suppress(BlockingIOError):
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
        with suppress(psutil.Error):
            for thread in psutil.Process(self._pid).threads():
                if thread.id == self._pid:
                    return float(thread.user_time + thread.system_time)
        return self._cpu_s
