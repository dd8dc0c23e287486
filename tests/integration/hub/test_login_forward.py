"""`forward` and ``scripts/login_forward.sh``: jobs that reach a login node only, and through it the hub."""

import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import httpx
import psutil
import pytest

from torchtitan_diloco.net.http.tls import client_context
from torchtitan_diloco.standalone import forward as program

SCRIPT = Path(__file__).parents[3] / "scripts" / "login_forward.sh"


class Forward:
    """The script, started for a target on loopback."""

    def __init__(self, target: int, *more: int, command: Sequence[str] = (str(SCRIPT),)) -> None:
        hubs = ",".join([f"127.0.0.1:{target}", *(f"https://127.0.0.1:{port}" for port in more)])
        self.process = subprocess.Popen(
            [*command, "--port", "0", "--bind", "127.0.0.1", hubs],
            env={**os.environ, "PYTHON": sys.executable},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.port = self.read_port()

    def read_port(self) -> int:
        assert self.process.stdout is not None
        (port,) = re.findall(r"^HTTPS_PROXY=http://\S+:(\d+)$", self.process.stdout.readline())
        return int(port)

    def proxy(self) -> psutil.Process:
        (child,) = psutil.Process(self.process.pid).children()
        return child


@pytest.fixture
def forwards() -> Iterator[list[Forward]]:
    started: list[Forward] = []
    yield started
    for forward in started:
        child = forward.proxy()
        forward.process.send_signal(signal.SIGTERM)
        assert forward.process.wait(20) == 0
        child.wait(20)


def test_an_island_speaks_tls_with_the_hub_itself_through_it(make_hub, certificates, forwards) -> None:
    ca, cert, key = certificates("127.0.0.1")
    hub = make_hub(cert=cert, key=key)
    forwards.append(forward := Forward(hub.port))
    with httpx.Client(proxy=f"http://127.0.0.1:{forward.port}", verify=client_context(ca)) as client:
        assert client.get(f"{hub.url}/status").json()["run"]
        with pytest.raises(httpx.ProxyError, match="403"):  # it leads to the hub, and nowhere else
            client.get(f"{make_hub(cert=cert, key=key).url}/status")
        forward.proxy().send_signal(signal.SIGKILL)  # by the site, after so many minutes of CPU time
        forward.port = forward.read_port()
    with httpx.Client(proxy=f"http://127.0.0.1:{forward.port}", verify=client_context(ca)) as client:
        assert client.get(f"{hub.url}/status").status_code == 200


def test_the_command_leads_to_each_listed_address_and_outlives_its_terminal_under_nohup(
    make_hub, certificates, forwards
) -> None:
    ca, cert, key = certificates("127.0.0.1")
    hubs = [make_hub(cert=cert, key=key) for _ in range(2)]
    command = ("nohup", sys.executable, "-m", "torchtitan_diloco", "forward")
    forwards.append(forward := Forward(*(hub.port for hub in hubs), command=command))
    forward.process.send_signal(signal.SIGHUP)
    with httpx.Client(proxy=f"http://127.0.0.1:{forward.port}", verify=client_context(ca)) as client:
        assert [client.get(f"{hub.url}/status").status_code for hub in hubs] == [200, 200]
    words = ["--port", str(forward.port), "--bind", "127.0.0.1", f"127.0.0.1:{hubs[0].port}"]
    second = subprocess.run([*command, *words], capture_output=True, text=True)
    assert second.returncode == 2 and "take another with --port" in second.stderr


WITHOUT_SPLICE = (
    "import os, runpy, sys; vars(os).pop('splice', 0); runpy.run_path(sys.argv.pop(1), None, '__main__')"
)


@pytest.mark.parametrize(
    "command", [(str(SCRIPT),), (sys.executable, "-S", "-c", WITHOUT_SPLICE, program.__file__)]
)
def test_payloads_and_eof_are_forwarded_both_ways(forwards, command) -> None:
    sent = os.urandom(1 << 20) * 32
    echo = socket.create_server(("127.0.0.1", 0))

    def answer() -> None:
        with echo.accept()[0] as far:
            received = bytearray()
            while piece := far.recv(1 << 20):
                received += piece
            far.sendall(received[::-1])

    threading.Thread(target=answer, daemon=True).start()
    target = echo.getsockname()[1]
    forwards.append(forward := Forward(target, command=command))
    with socket.create_connection(("127.0.0.1", forward.port), timeout=30) as near:
        near.sendall(f"CONNECT 127.0.0.1:{target} HTTP/1.1\r\n\r\n".encode())
        assert near.recv(4096).startswith(b"HTTP/1.1 200")
        near.sendall(sent)
        near.shutdown(socket.SHUT_WR)
        back = bytearray()
        while piece := near.recv(1 << 20):
            back += piece
    assert bytes(back[::-1]) == sent
    echo.close()


@pytest.mark.parametrize(
    "words",
    [
        (),
        ("hub.example.org",),
        ("--port", "x", "hub:443"),
        ("a:1", "b:2"),
        ("a:65536",),
        ("a:1,",),
        ("http://a:1",),
    ],
)
def test_wrong_usage_prints_how_it_is_used(words: tuple[str, ...]) -> None:
    ran = subprocess.run([str(SCRIPT), *words], capture_output=True, text=True)
    assert ran.returncode == 2 and "login_forward.sh [--port 29520] hub.example.org:443" in ran.stderr
