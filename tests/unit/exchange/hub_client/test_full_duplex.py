"""An island uploads to the hub and downloads from it at the same time."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import torch
import xxhash

from tests.helpers.access import KEY
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client import http
from torchtitan_diloco.net.http.client import CHALLENGE, CHECKSUM, EPOCH, PROOF, server_proof
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.quorum import Member

RESULT = b"result"


@pytest.fixture
def url():
    """A server that answers only when an upload and a download are both under way."""
    both = threading.Barrier(2, timeout=HANG_S)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("content-length", 0)))
            if not (challenge := self.headers.get(CHALLENGE, "")):
                both.wait()
            self.send_response(200)
            self.send_header(PROOF, server_proof(KEY.digest, challenge))
            self.send_header(EPOCH, "1")
            self.send_header(CHECKSUM, xxhash.xxh3_64_hexdigest(RESULT))
            self.send_header("content-length", str(len(RESULT)))
            self.end_headers()
            self.wfile.write(RESULT)

        do_PUT = do_GET

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("direct", [True, False], ids=["direct", "with the proxy's client"])
def test_a_download_does_not_wait_for_an_upload(url, direct, monkeypatch):
    monkeypatch.setattr(http, "is_direct", lambda: direct)
    link = http.HubLink(TransportConfig(kind="hub", urls=[url]), "run", Member(0, "a"), 1, TokenBucket(0))
    payload, sent = torch.zeros(4, dtype=torch.uint8), []
    result = Upload(len(RESULT), torch.zeros(len(RESULT), dtype=torch.uint8))
    with closing(link), ThreadPoolExecutor(1) as pool:
        upload = pool.submit(link.put, "/payload", payload, [(0, 4)], sent.append)
        link.get("/result", result, lambda size: None)
        upload.result()
    assert (sent, bytes(result.data.tolist())) == ([4], RESULT)
