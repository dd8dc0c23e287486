"""`hub serve --restart` with real hubs."""

import re
import signal
import subprocess
import sys

import psutil
import pytest

from harness.hub_islands import RUN, HubIsland
from tests.helpers.timeouts import HANG_S, port_of, until
from tests.helpers.webhook import SECRET, webhook
from torchtitan_diloco.cli import dispatch

pytestmark = pytest.mark.real_processes


@pytest.fixture
def serve(tmp_path):
    """Start a supervised hub on the folder of all others, and return the supervisor, its log and the hub's URL."""
    started = []
    (tmp_path / "run.toml").write_text(f'[job]\nname = "{RUN}"\n')

    def serve(*settings):
        log, port = tmp_path / f"{len(started)}.log", tmp_path / f"{len(started)}.port"
        command = [sys.executable, "-m", "torchtitan_diloco", "hub", "serve", "run.toml", "--restart"]
        command += ["--port-file", str(port), "--hub.bind", "127.0.0.1:0", *settings]
        with open(log, "wb") as file:
            started.append(subprocess.Popen(command, cwd=tmp_path, stderr=file))
        return started[-1], log, f"http://127.0.0.1:{port_of(started[-1], port, log)}"

    yield serve
    for supervisor in started:
        supervisor.terminate()
        supervisor.wait(HANG_S)


def test_a_hub_that_cannot_return_raises_an_alert_and_ends_it_once_it_can(serve, tmp_path, capsys):
    with webhook(tmp_path / "url") as receiver:
        supervisor, log, url = serve("--alerts.webhook_file", "url")
        island = HubIsland(0, [url], islands=1)
        island.join()
        island.run(1)
        good = (tmp_path / "run.toml").read_text()
        (tmp_path / "run.toml").write_text("[half an edit")
        psutil.Process(int(re.findall(r"as process (\d+)", log.read_text())[0])).kill()
        assert receiver.events(1) == [("raised", "hub_crashed")]
        assert "its restart has failed" in receiver.bodies[0]["message"]
        (tmp_path / "run.toml").write_text(good)
        island.offer(1)
        assert island.settle(1, HANG_S).status == "committed"
        assert receiver.events(2) == [("raised", "hub_crashed"), ("cleared", "hub_crashed")]
        assert dispatch(["hub", "evict", url, "0"]) == 0
        until(lambda: "island 0 is evicted" in log.read_text())
        island.transport.leave("done")
        supervisor.send_signal(signal.SIGINT)
        assert supervisor.wait(HANG_S) == 0


def test_a_replaced_hub_is_not_restarted_and_a_hub_ends_with_its_supervisor(serve):
    first, _, url = serve()
    island = HubIsland(0, [url], islands=1)
    island.join()
    second, _, _ = serve()
    island.offer(0)
    assert first.wait(HANG_S) == 3 and second.poll() is None
    island.transport.leave("done")
    (hub,) = psutil.Process(second.pid).children()
    second.kill()
    until(lambda: not hub.is_running() or hub.status() == psutil.STATUS_ZOMBIE)


def test_a_suspended_hub_stops_pinging_and_is_replaced_and_reported(serve, tmp_path):
    with webhook(tmp_path / "url") as receiver, webhook(tmp_path / "ping") as service:
        pings = "--alerts.ping_file", "ping", "--alerts.ping_interval_s", "0.2"
        supervisor, log, url = serve("--alerts.webhook_file", "url", *pings, "--hub.freeze_timeout_s", "5")
        island = HubIsland(0, [url], islands=1)
        island.join()
        island.run(1)
        until(lambda: service.requests >= 2)
        (hub,) = psutil.Process(supervisor.pid).children()
        hub.suspend()
        before = service.requests
        until(lambda: "has been frozen" in log.read_text())
        assert service.requests <= before + 1
        assert receiver.events(1)[0] == ("raised", "hub_crashed")
        island.offer(1)
        assert island.settle(1, HANG_S).status == "committed"
        until(lambda: ("cleared", "hub_crashed") in receiver.events() and service.requests > before + 1)
        island.transport.leave("done")
        assert SECRET not in log.read_text()
