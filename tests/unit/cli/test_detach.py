"""`forward --detach` and `mirror --detach` exit once they work, can be repeated, and return after a crash or a reboot."""

import errno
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

    def run(module, *words, cwd=tmp_path):
        return call([sys.executable, "-S", module.__file__, "--detach", *words], cwd=cwd)

    def cron(script):
        """Run the line that a script names as cron would: in another folder, and without the user's variables."""
        (line,) = re.findall(r"^# \*/5 \* \* \* \* (.*) >/dev/null$", script.read_text(), re.MULTILINE)
        assert not re.search(r"(?<!\\)%", line)
        return call(["/bin/sh", "-c", line.replace(r"\%", "%")], cwd="/", env={})

    run.cron = cron

    def call(command, **options):
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, **options)
        new = [psutil.Process(int(pid)) for pid in re.findall(r"process (\d+)", done.stdout)]
        started.extend(new)
        return done.returncode, next(iter(new), None)

    yield run
    for process in started:
        if process.is_running():
            process.terminate()


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
    except psutil.NoSuchProcess:
        return True


def crash(supervisor):
    """Kill the process that does the work, and wait for the next one."""
    (worker,) = until(supervisor.children)
    worker.kill()
    until(lambda: set(supervisor.children()) - {worker})


def reboot(supervisor):
    processes = [supervisor, *until(supervisor.children)]
    for process in processes:
        process.kill()
    until(lambda: all(map(has_ended, processes)))


def test_a_forwarder_returns_on_its_port_after_a_crash_and_a_reboot(detach, tmp_path, monkeypatch):
    folder = tmp_path / "it's 100% $(a)"
    folder.mkdir()
    monkeypatch.chdir(folder)
    hubs = {("127.0.0.1", 1), ("::1", 2)}
    _, process = detach(forward, "--bind=127.0.0.1", "--port=0", "127.0.0.1:1,[::1]:2", cwd=folder)
    address = forward.recorded_address()
    crash(process)
    assert forward.running_forwarder(hubs) == address
    assert detach.cron(folder / forward.RESTART_FILE) == (0, None)
    reboot(process)
    assert not forward.running_forwarder(hubs)
    assert detach.cron(folder / forward.RESTART_FILE)[1]
    assert forward.running_forwarder(hubs) == address


@pytest.mark.skipif(not shutil.which("rclone"), reason="rclone is not installed (.ci/run installs it)")
def test_a_mirror_returns_with_its_variables_after_a_crash_and_a_reboot(detach, tmp_path, monkeypatch):
    folder = tmp_path / "it's 100% $(a)"
    folder.mkdir()
    monkeypatch.setenv("RCLONE_CONFIG", str(tmp_path / "none.conf"))
    monkeypatch.setenv("RCLONE_CONFIG_STORE_TYPE", "local")
    script = folder / "restart-mirror-spool.sh"

    def carry(name):
        (folder / "spool/up/run").mkdir(parents=True, exist_ok=True)
        (folder / "spool/up/run" / name).touch()
        until((tmp_path / "bucket/up/run" / name).exists)

    _, process = detach(
        mirror, "--at=site", "--every=0.2", f"rclone:store:{tmp_path}/bucket", "spool", cwd=folder
    )
    crash(process)
    carry("1.json")
    assert "ended by signal 9" in (folder / mirror.LOG_FILE).read_text()
    assert script.stat().st_mode & 0o777 == 0o700 and detach.cron(script) == (0, None)
    reboot(process)
    _, process = detach.cron(script)
    carry("2.json")
    (worker,) = process.children()
    process.terminate()
    until(lambda: has_ended(process))
    assert has_ended(worker)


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
    until(lambda: has_ended(process))
    assert mirror.read_outage(tmp_path / "hub")


def test_without_flock_a_node_still_runs_only_one_mirror_of_a_folder(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSYS, "as on Lustre without the flock option")

    monkeypatch.setattr("fcntl.flock", refuse)
    with mirror.lock(tmp_path / "a"), mirror.lock(tmp_path / "b"), pytest.raises(BlockingIOError):
        mirror.lock(tmp_path / "a")
    mirror.lock(tmp_path / "a").close()
