"""The few routes of the Hugging Face Hub that downloads use, on loopback. ``python -m`` serves a folder on a given port.

The folder has a subfolder OWNER/NAME for each repository, and the file ``downloads.log`` names each file that was sent.
"""

import hashlib
import json
import random
import re
import shutil
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

from torchtitan_diloco.assets import resolve

COMMIT = "c0ffee" + "0" * 34
_API = re.compile(r"/api/(?:datasets|models)/([^/]+/[^/]+)(?:/(revision|tree)/[^/]+/?(.*))?")
_FILE = re.compile(r"(?:/datasets)?/([^/]+/[^/]+)/resolve/[^/]+/(.+)")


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


class Hub(ThreadingHTTPServer):
    """It sends the files in ``damaged`` with other contents."""

    def __init__(self, root: Path, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.root = root
        self.damaged: set[str] = set()
        self.url = f"http://127.0.0.1:{self.server_address[1]}"


class _Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        path = unquote(urlsplit(self.path).path)
        root = self.server.root
        if (asked := _API.fullmatch(path)) and (root / asked[1]).is_dir():
            self._send(json.dumps(self._describe(asked[1], asked[2] == "tree", asked[3] or "")).encode())
        elif (asked := _FILE.fullmatch(path)) and (root / asked[1] / asked[2]).is_file():
            content = (root / asked[1] / asked[2]).read_bytes()
            if self.command == "GET":
                with open(root / "downloads.log", "a") as log:
                    log.write(f"{asked[1]}/{asked[2]}\n")
            self._send(content.swapcase() if asked[2] in self.server.damaged else content)
        else:
            self.send_error(404)

    do_HEAD = do_GET

    def _describe(self, repository: str, is_tree: bool, below: str) -> object:
        folder = self.server.root / repository
        files = {
            str(file.relative_to(folder)): file for file in (folder / below).rglob("*") if file.is_file()
        }
        if not is_tree:
            return {"id": repository, "sha": COMMIT, "siblings": [{"rfilename": name} for name in files]}
        entries = []
        for name, file in files.items():
            size = file.stat().st_size
            lfs = {"oid": hashlib.sha256(file.read_bytes()).hexdigest(), "size": size, "pointerSize": 130}
            entries.append({"type": "file", "path": name, "size": size, "oid": "0" * 40, "lfs": lfs})
        return entries

    def _send(self, content: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("ETag", f'"{hashlib.sha1(content).hexdigest()}"')
        self.send_header("X-Repo-Commit", COMMIT)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        pass


if __name__ == "__main__":
    hub = Hub(Path(sys.argv[1]), int(sys.argv[2]))
    print(hub.url, flush=True)
    hub.serve_forever()
