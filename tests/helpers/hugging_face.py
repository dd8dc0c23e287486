"""The few routes of the Hugging Face Hub that downloads use, on loopback. ``python -m`` serves a folder on a given port.

The folder has a subfolder OWNER/NAME for each repository, and the file ``downloads.log`` names each file that was sent.
"""

import hashlib
import json
import random
import re
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from torchtitan_diloco.assets import resolve

COMMIT = "c0ffee" + "0" * 34
_API = re.compile(
    r"/api/(?:datasets|models)/(?P<repository>[^/]+/[^/]+)(?:/(?P<route>revision|tree)/(?P<revision>[^/]+)/?(?P<path>.*))?"
)
_FILE = re.compile(r"(?:/datasets)?/(?P<repository>[^/]+/[^/]+)/resolve/(?P<revision>[^/]+)/(?P<path>.+)")
_PLAIN_GIT = (".json", ".md", ".py", ".txt", "")
"""Such files are not in Git LFS, so the Hub lists no SHA-256 for them."""


def write_texts(folder: Path, word: str, names: list[str], documents: int, key: str = "text") -> None:
    """Write files of JSON lines, in which no two documents are equal."""
    for name in names:
        numbers = random.Random(f"{word} {name}")
        texts = (
            " ".join(f"The {word} of king {numbers.randrange(10**6)} was great." for _ in range(4))
            for _ in range(documents)
        )
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("".join(json.dumps({key: text}) + "\n" for text in texts))


def add_tokenizer(root: Path, repository: str) -> None:
    shutil.copytree(resolve("bundled:bpe2048"), root / repository)


def downloads(root: Path) -> list[str]:
    log = root / "downloads.log"
    return log.read_text().splitlines() if log.exists() else []


@dataclass(frozen=True)
class Fault:
    """What a request gets instead of its reply.

    Attributes:
        kind: An HTTP status, or "stall" for no reply, or "cut" and "hold" for a body that breaks off or stalls halfway.
    """

    kind: int | str
    headers: dict[str, str] = field(default_factory=dict)


class Hub(ThreadingHTTPServer):
    """Follows the Hub's documented replies.

    Attributes:
        damaged: The files that it sends with other contents.
        gated: The repositories that need a token. Without one, their lists have asterisks for hashes.
        cards: The metadata of each repository's README.
        fault: Receives each request's kind (info, tree, head or get) and path.
        requests: The kind and the path of each request.
    """

    def __init__(self, root: Path, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.root = root
        self.damaged: set[str] = set()
        self.gated: set[str] = set()
        self.cards: dict[str, object] = {}
        self.page = 1000
        self.fault: Callable[[str, str], Fault | None] = lambda kind, path: None
        self.requests: list[tuple[str, str]] = []
        self.url = f"http://127.0.0.1:{self.server_address[1]}"

    def handle_error(self, *arguments: object) -> None:
        if not isinstance(sys.exception(), ConnectionError):  # a client may be killed
            super().handle_error(*arguments)


@contextmanager
def serving(root: Path, monkeypatch) -> Iterator[Hub]:
    """Serve a folder to this process and its children."""
    from huggingface_hub import constants

    with Hub(root) as server:
        home = root.with_name("hugging-face-home")
        variables = {
            "HF_ENDPOINT": server.url,
            "HF_HUB_OFFLINE": "0",
            "HF_HOME": str(home),
            "no_proxy": "127.0.0.1",
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        monkeypatch.delenv("HF_TOKEN", raising=False)
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, server.url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", server.url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(home / "hub"))
        monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(home / "token"))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


class _Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        api = _API.fullmatch(url.path)
        asked = api or _FILE.fullmatch(url.path)
        if not asked:
            return self._refuse(404, "")
        repository = asked["repository"]
        below = unquote(asked["path"] or "")
        kind = ("tree" if api["route"] == "tree" else "info") if api else self.command.lower()
        self.server.requests.append((kind, f"{repository}/{below}"))
        fault = self.server.fault(kind, f"{repository}/{below}")
        if fault and isinstance(fault.kind, int):
            return self._send(fault.kind, b"", fault.headers)
        if fault and (fault.kind == "stall" or kind != "get"):
            return self._stall() if fault.kind != "cut" else None
        folder = self.server.root / repository
        is_locked = repository in self.server.gated and "Authorization" not in self.headers
        if not folder.is_dir():
            return self._refuse(401, "RepoNotFound")
        if unquote(asked["revision"] or "main") not in ("main", COMMIT, "refs/convert/parquet"):
            return self._refuse(404, "RevisionNotFound")
        if kind == "info":
            siblings = [
                {"rfilename": str(one.relative_to(folder))} for one in folder.rglob("*") if one.is_file()
            ]
            info = {"id": repository, "sha": COMMIT, "siblings": siblings}
            return self._send(
                200, json.dumps(info | {"cardData": self.server.cards.get(repository)}).encode()
            )
        if not ((folder / below).is_dir() if api else (folder / below).is_file()):
            return self._refuse(404, "EntryNotFound")
        if api:
            return self._list(folder, below, is_locked)
        if is_locked:
            return self._refuse(401, "GatedRepo")
        return self._transfer(repository, below, fault)

    do_HEAD = do_GET

    def _list(self, folder: Path, below: str, is_locked: bool) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        is_recursive = query.get("recursive", "").lower() == "true"
        paths = sorted((folder / below).glob("**/*" if is_recursive else "*"))
        first = int(query.get("cursor", 0))
        end = first + self.server.page
        entries = []
        for path in paths[first:end]:
            entry = {"type": "directory", "path": str(path.relative_to(folder)), "size": 0, "oid": "0" * 40}
            if path.is_file():
                entry |= {"type": "file", "size": path.stat().st_size}
            if path.is_file() and path.suffix not in _PLAIN_GIT:
                oid = "*" * 64 if is_locked else hashlib.sha256(path.read_bytes()).hexdigest()
                entry["lfs"] = {"oid": oid, "size": entry["size"], "pointerSize": 130}
            entries.append(entry)
        link = f'<{self.server.url}{url.path}?{urlencode(query | {"cursor": end})}>; rel="next"'
        self._send(200, json.dumps(entries).encode(), {"Link": link} if end < len(paths) else {})

    def _transfer(self, repository: str, name: str, fault: Fault | None) -> None:
        content = (self.server.root / repository / name).read_bytes()
        if name in self.server.damaged:
            content = content.swapcase()
        headers = {"ETag": f'"{hashlib.sha1(content).hexdigest()}"', "X-Repo-Commit": COMMIT}
        begin = int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").partition("-")[0])
        rest = content[begin:]
        if self.command == "GET" and not fault:
            with open(self.server.root / "downloads.log", "a") as log:
                log.write(f"{repository}/{name}\n")
        headers["Content-Length"] = str(len(rest))
        self._send(206 if begin else 200, rest[: len(rest) // 2] if fault else rest, headers)
        if fault and fault.kind == "hold":
            self._stall()

    def _stall(self) -> None:
        """Wait until the client gives up."""
        self.rfile.read(1)

    def _refuse(self, status: int, code: str) -> None:
        self._send(status, b"", {"X-Error-Code": code})

    def _send(self, status: int, content: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(content)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        pass


if __name__ == "__main__":
    hub = Hub(Path(sys.argv[1]), int(sys.argv[2]))
    print(hub.url, flush=True)
    hub.serve_forever()
