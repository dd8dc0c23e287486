"""`hub serve --restart`: run the hub as a child process, and start it again when it ends."""

import logging
import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import EXIT_DONE, EXIT_FAILED
from torchtitan_diloco.hub.storage.ownership import folder_of
from torchtitan_diloco.net.port_file import write_port
from torchtitan_diloco.process import die_with_parent

logger = logging.getLogger(__name__)

EXIT_REPLACED = 3
"""Exit code of `hub serve` when another hub has taken over. A restart would make the two take turns forever."""
FIRST_DELAY_S, LONGEST_DELAY_S = 1.0, 60.0
STABLE_S = 600.0
"""Running time after which the next delay is the shortest again."""
POLL_S = 0.1


def supervise(
    command: Callable[[int], Sequence[str]],
    port_file: Path | None = None,
    on_failure: Callable[[str], None] = lambda why: None,
    unattended: bool = False,
) -> int:
    """Run the hub until a stop signal, and return the exit code. Main thread only.

    Args:
        command: Given the port on which the hub last listened, or 0, returns a command that accepts ``--port-file``.
        port_file: Receives the port whenever the hub listens.
        on_failure: Called with the reason when a restart ends before the hub listens, once per outage.
        unattended: Repeat the first start too if it fails.
    """
    stops: list[int] = []
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, lambda received, _: stops.append(received))
    last_port, ends, delay_s = 0, 0, FIRST_DELAY_S

    def on_listening(port: int) -> None:
        nonlocal last_port, ends
        last_port, ends = port, 0
        if port_file is not None:
            write_port(port_file, port)

    while not stops:
        began = time.monotonic()
        code = _run_once(command(last_port), lambda: bool(stops), on_listening)
        if stops and code == -signal.SIGTERM:  # it was still importing
            break
        if stops or code == EXIT_REPLACED or not (last_port or unattended):
            return code if code >= 0 else EXIT_FAILED
        if time.monotonic() - began >= STABLE_S:
            delay_s = FIRST_DELAY_S
        why = f"the hub exited with {code}" if code >= 0 else f"the hub was killed by signal {-code}"
        logger.warning("%s; starting it again in %g s", why, delay_s)
        if (ends := ends + 1) == 2:
            on_failure(why)
        restart_at = time.monotonic() + delay_s
        while not stops and time.monotonic() < restart_at:
            time.sleep(POLL_S)
        delay_s = min(2 * delay_s, LONGEST_DELAY_S)
    return EXIT_DONE


def push_failure(config: RunConfig, why: str) -> None:
    """Raise the alert for a hub that cannot do so itself. The hub ends it once it is back."""
    from torchtitan_diloco.net.alert_push import AlertPush
    from torchtitan_diloco.observe.summary.stored import REPORTS

    push = AlertPush(config.alerts, config.job.name, folder_of(config) / REPORTS / "alerts.json")
    push.add("hub_crashed", f"the hub is down, and its restart has failed ({why}); see its log")
    push.close()


def _run_once(
    command: Sequence[str], should_stop: Callable[[], bool], on_listening: Callable[[int], None]
) -> int:
    """Return the hub's exit code, or its negated signal."""
    with TemporaryDirectory(prefix="diloco-hub-") as folder:
        port_file = Path(folder, "port")
        # In a session of its own, the hub gets one signal for Ctrl-C. A second one could interrupt its save.
        hub = subprocess.Popen(
            [*command, "--port-file", str(port_file)],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            preexec_fn=partial(die_with_parent, signal.SIGTERM, os.getpid()),
        )
        try:
            logger.info("started the hub as process %d", hub.pid)
            is_listening = False
            while hub.poll() is None and not should_stop():
                if not is_listening and port_file.exists():
                    is_listening = True
                    on_listening(int(port_file.read_text()))
                time.sleep(POLL_S)
        finally:
            hub.terminate()
            hub.wait()
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(hub.pid, signal.SIGKILL)  # children of a killed hub could hold its ports and locks
    return hub.returncode
