"""Only the proxy that the hub's URL needs must be usable."""

import os
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.http.client import make_client

HUB = "http://hub.test:29520"


@pytest.fixture(autouse=True)
def no_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


def client() -> httpx.Client:
    return make_client([HUB], {}, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), 1, httpx.Timeout(HANG_S))


@pytest.mark.parametrize(
    "name, scheme", [("all_proxy", "socks"), ("ALL_PROXY", "socks5"), ("https_proxy", "ftp")]
)
def test_requests_take_the_proxy_of_their_scheme(
    name: str, scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy, ThreadPoolExecutor() as pool:
        proxy.settimeout(HANG_S)
        monkeypatch.setenv("http_proxy", f"127.0.0.1:{proxy.getsockname()[1]}")
        monkeypatch.setenv(name, f"{scheme}://127.0.0.1:9/")
        with client() as hub:
            response = pool.submit(hub.get, f"{HUB}/status")
            with proxy.accept()[0] as connection:
                assert connection.recv(4096).startswith(f"GET {HUB}/status ".encode())
                connection.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
            assert response.result().status_code == 204


def test_a_needed_proxy_must_be_usable_unless_the_hub_is_exempt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("all_proxy", "socks://127.0.0.1:9/")
    with pytest.raises(UserError, match="all_proxy"):
        client()
    monkeypatch.setenv("no_proxy", "hub.test")
    client().close()
