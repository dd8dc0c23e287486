"""A small S3 server on loopback that keeps its objects as files. It has what a mirror needs, without multipart uploads.

Usage: python s3_server.py FOLDER PORT ACCESS_KEY [DENIED...]

Each DENIED is a right that the key lacks: create, list, read, write or delete. Signatures are not verified.
"""

import hashlib
import os
import re
import sys
import tempfile
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote, urlsplit
from xml.sax.saxutils import escape


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def answer(self):
        url = urlsplit(self.path)
        name, _, key = unquote(url.path).lstrip("/").partition("/")
        bucket = self.server.folder / name
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        rights = {"PUT": "write", "DELETE": "delete"} if key else {"PUT": "create", "GET": "list"}
        right = rights.get(self.command, "read")
        if f"Credential={self.server.key}/" not in self.headers.get("authorization", ""):
            self.refuse(403, "InvalidAccessKeyId")
        elif right in self.server.denied:
            self.refuse(403, "AccessDenied")
        elif right == "create":
            bucket.mkdir(exist_ok=True)
            self.send(200)
        elif not bucket.is_dir():
            self.refuse(404, "NoSuchBucket")
        elif right == "list":
            self.send(200, listing(bucket, dict(parse_qsl(url.query))))
        elif right == "write":
            self.write(bucket / key, body)
        elif right == "delete":
            (bucket / key).unlink(missing_ok=True)
            self.send(204)
        else:
            self.read(bucket / key)

    do_GET = do_HEAD = do_PUT = do_DELETE = answer

    def write(self, path, body):
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=self.server.folder, delete=False) as file:
            file.write(body)
        os.replace(file.name, path)
        self.send(200, etag=f'"{hashlib.md5(body).hexdigest()}"')

    def read(self, path):
        try:
            content = path.read_bytes()
        except OSError:
            self.refuse(404, "NoSuchKey")
            return
        headers = {"etag": f'"{hashlib.md5(content).hexdigest()}"', "last-modified": self.date_time_string()}
        if span := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("range", "")):
            first, last = int(span[1]), min(int(span[2] or len(content)), len(content) - 1)
            headers["content-range"] = f"bytes {first}-{last}/{len(content)}"
            content = content[first : last + 1]
        self.send(206 if span else 200, content, **headers)

    def refuse(self, status, code):
        self.send(status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode())

    def send(self, status, content=b"", **headers):
        with suppress(ConnectionError):
            self.send_response(status)
            for name, value in {**headers, "content-length": len(content)}.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(content)

    def log_message(self, *_):
        pass


def listing(bucket, query):
    prefix = query.get("prefix", "")
    encode = quote if query.get("encoding-type") == "url" else escape
    entries = {}
    for path in sorted(bucket.rglob("*")):
        key = path.relative_to(bucket).as_posix()
        if not key.startswith(prefix) or not path.is_file():
            continue
        first, slash, _ = key.removeprefix(prefix).partition("/")
        if slash and query.get("delimiter"):
            entries[first] = f"<CommonPrefixes><Prefix>{encode(prefix + first)}/</Prefix></CommonPrefixes>"
            continue
        with suppress(FileNotFoundError):
            entries[key] = (
                f"<Contents><Key>{encode(key)}</Key><Size>{path.stat().st_size}</Size>"
                "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            )
    return f"<ListBucketResult><IsTruncated>false</IsTruncated>{''.join(entries.values())}</ListBucketResult>".encode()


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler)
    server.folder = Path(sys.argv[1])
    server.key = sys.argv[3]
    server.denied = sys.argv[4:]
    print(f"serving on http://127.0.0.1:{server.server_port}/", flush=True)
    server.serve_forever()
