"""`lighthouse FILE --restart` applies the file's timeouts and keeps running. TorchFT's own server works too."""

import json
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import psutil
import pytest

from harness.real_run import HandStarted, offline, write_config
from tests.helpers.optional_torchft import require_torchft
from tests.helpers.timeouts import HANG_S, until, until_ready
from torchtitan_diloco.net.reachability import why_unreachable

require_torchft()
LighthouseClient = pytest.importorskip("torchft.coordination").LighthouseClient
OURS = [sys.executable, "-m", "torchtitan_diloco", "lighthouse", "run.toml", "--restart"]


@pytest.fixture
def port(tmp_path, monkeypatch):
    """Write a run's file that names a free port."""
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    Path("run.toml").write_text(
        f'[lighthouse]\naddress = "http://127.0.0.1:{port}"\nheartbeat_timeout_s = 80\n'
    )
    return port


@contextmanager
def serving(command, port):
    environment = offline() | {"no_proxy": "127.0.0.1"}
    with open("log", "w") as log, subprocess.Popen(command, stderr=log, env=environment) as server:
        try:
            until_ready(server, lambda: not why_unreachable(f"127.0.0.1:{port}"), Path("log"))
            yield server
        finally:
            server.terminate()


def test_a_quorum_waits_for_a_silent_island_beyond_the_default_timeouts(port):
    def quorum(name, seconds):
        client = LighthouseClient(f"http://127.0.0.1:{port}", timedelta(seconds=HANG_S))
        return len(client.quorum(name, timedelta(seconds=seconds)).participants)

    with serving(OURS, port), ThreadPoolExecutor() as pool:
        LighthouseClient(f"http://127.0.0.1:{port}", timedelta(seconds=HANG_S)).heartbeat("cut off")
        majority = [pool.submit(quorum, name, 60) for name in "ab"]
        assert not wait(majority, timeout=6).done
        assert quorum("cut off", 60) == majority[0].result() == 3


@pytest.mark.real_processes
def test_it_returns_on_its_port_after_a_kill_and_a_freeze(port):
    with serving([*OURS, "--hub.freeze_timeout_s=10", "--port-file=port"], port) as supervisor:
        for fault in (psutil.Process.kill, psutil.Process.suspend):
            until(Path("port").exists)
            Path("port").unlink()
            (child,) = psutil.Process(supervisor.pid).children()
            fault(child)
        until(Path("port").exists)
        assert not why_unreachable(f"127.0.0.1:{port}")
    assert supervisor.returncode == 0 and why_unreachable(f"127.0.0.1:{port}")
    assert "the Lighthouse was frozen; starting it again" in Path("log").read_text()


def test_it_reports_failing_starts_and_pings_once_it_serves(port):
    pinged = threading.Event()

    class Receiver(BaseHTTPRequestHandler):
        def do_GET(self):
            pinged.set()
            self.send_response(200)
            self.end_headers()

    with (
        HTTPServer(("127.0.0.1", 0), Receiver) as receiver,
        socket.create_server(("127.0.0.1", port)) as taken,
    ):
        threading.Thread(target=receiver.handle_request, daemon=True).start()
        Path("ping").touch(0o600)
        Path("ping").write_text(f"http://127.0.0.1:{receiver.server_port}")
        Path("alert").touch()
        alerts = [
            "--alerts.ping_file=ping",
            "--alerts.ping_interval_s=1",
            f"--alerts.command={json.dumps(['tee', 'alert'])}",
        ]
        assert subprocess.run(OURS, env=offline(), capture_output=True, timeout=HANG_S).returncode == 2
        with serving([*OURS, "--unattended", *alerts], port) as server:
            until_ready(server, lambda: "the Lighthouse is down" in Path("alert").read_text(), Path("log"))
            assert not pinged.is_set()
            taken.close()
            assert pinged.wait(HANG_S)


@pytest.mark.timeout(400)
def test_islands_train_with_the_stock_lighthouse(port, corpus, tmp_path):
    stock = [
        Path(sys.executable).with_name("torchft_lighthouse"),
        f"--bind=127.0.0.1:{port}",
        "--min_replicas=1",
    ]
    config = write_config(tmp_path, corpus)
    with serving(stock, port), ExitStack() as stack:
        address = f"--lighthouse.address=http://127.0.0.1:{port}"
        islands = [HandStarted(tmp_path, config, address, "--island.id", number) for number in "01"]
        for island in islands:
            stack.callback(island.stop)
        for island in islands:
            assert island.end(HANG_S) == 0, island.output[-4000:]
    run = islands[0]
    assert len(run.common_digests()) == 4 and run.events(0, "round")[-1]["participants"] == [0, 1]
