"""`forward --detach` and `mirror --detach` return once they work, and can be repeated."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time

import psutil
import pytest

from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.standalone import forward, mirror

pytestmark = [pytest.mark.ci, pytest.mark.real_processes]
needs_rsync = pytest.mark.skipif(
    not shutil.which("rsync"), reason="rsync is not installed (.ci/run installs it)"
)


@pytest.fixture
def detach(tmp_path):
    """Return the exit code, and the process that was started, if any."""
    started = []

    def run(module, *words):
        command = [sys.executable, "-S", module.__file__, "--detach", *words]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_S)
        new = [psutil.Process(int(pid)) for pid in re.findall(r"process (\d+)", done.stdout)]
        started.extend(new)
        return done.returncode, next(iter(new), None)

    yield run
    for process in started:
        if process.is_running():
            process.terminate()


def test_a_forwarder_is_reused_and_a_taken_port_is_an_error(detach, tmp_path):
    assert detach(forward, "--bind=127.0.0.1", "--port=0", "127.0.0.1:1")[1]
    address = (tmp_path / forward.ADDRESS_FILE).read_text()
    assert detach(forward, "--bind=127.0.0.1", "--port=0", "127.0.0.1:1") == (0, None)
    assert detach(forward, "--bind=127.0.0.1", f"--port={int(address.split(':')[-1])}", "127.0.0.1:2") == (
        2,
        None,
    )
    assert (tmp_path / forward.ADDRESS_FILE).read_text() == address


@needs_rsync
def test_a_mirror_is_reused_and_a_vanished_spool_stays_an_outage_after_a_stop(detach, tmp_path):
    (tmp_path / "hub/up/run").mkdir(parents=True)
    _, process = detach(mirror, "--retries=1", "site", "hub")
    assert [detach(mirror, remote, "hub") for remote in ("site", "other")] == [(0, None), (3, None)]
    until(lambda: mirror.read_outage(tmp_path / "hub"))
    os.utime(tmp_path / "hub" / mirror.OUTAGE_FILE, 2 * (time.time() - 3600,))
    process.send_signal(signal.SIGTERM)
    until(lambda: not process.is_running() or process.status() == psutil.STATUS_ZOMBIE)
    assert mirror.read_outage(tmp_path / "hub")
