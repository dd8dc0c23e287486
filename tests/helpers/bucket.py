"""An S3 server on loopback, with outages.

The server is `rclone serve s3`. Where rclone is older than 1.65, or the keys lack a right, it is `s3_server.py`.

Import the fixture with ``from tests.helpers.bucket import bucket  # noqa: F401``. Tests that use it skip without rclone.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.helpers import s3_server
from tests.helpers.timeouts import until_ready

NAME, BUCKET = "store", "spools"
KEY, SECRET = "test-access-key", "test-secret-key"


@cache
def rclone_serves_s3() -> bool:
    return b"--auth-key" in subprocess.run(["rclone", "serve", "s3", "--help"], capture_output=True).stdout


class Bucket:
    """An S3 server with one bucket. It keeps its port and its objects from ``stop`` to ``start``.

    Attributes:
        objects: The folder in which the server keeps the bucket's objects. Change them only while it is stopped.
    """

    def __init__(self, folder: Path) -> None:
        self._folder, self.objects, self.port = folder, folder / "data" / BUCKET, 0
        self._process: subprocess.Popen[bytes] | None = None
        self.objects.mkdir(parents=True)
        (folder / "rclone.conf").touch()

    def remote(self, path: str = "site") -> str:
        """Return a folder of the bucket as `mirror` and [[hub.mirrors]] name it."""
        return f"rclone:{NAME}:{BUCKET}/{path}"

    @property
    def environment(self) -> dict[str, str]:
        """The variables that a mirror, or a hub that starts one, needs. With them rclone contacts only this server."""
        return {
            "RCLONE_CONFIG": str(self._folder / "rclone.conf"),
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CA_BUNDLE": "",
            "NO_PROXY": "127.0.0.1",
        }

    def start(self, *denied: str) -> None:
        """Start the server and wait until it listens. The keys lack the rights ``denied``; see `s3_server.py`."""
        log = self._folder / "server.log"
        command = ["rclone", "serve", "s3", f"--addr=127.0.0.1:{self.port}", f"--auth-key={KEY},{SECRET}"]
        command.append(str(self.objects.parent))
        if denied or not rclone_serves_s3():
            command = [
                sys.executable,
                "-IS",
                s3_server.__file__,
                str(self.objects.parent),
                str(self.port),
                KEY,
                *denied,
            ]
        with open(log, "wb") as file:
            self._process = subprocess.Popen(
                command,
                env=os.environ | self.environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        ports = lambda: re.findall(r"http://127\.0\.0\.1:(\d+)/", log.read_text())
        until_ready(self._process, ports, log)
        self.port = int(ports()[0])
        provider = "Rclone" if command[0] == "rclone" else "Other"
        (self._folder / "rclone.conf").write_text(
            f"[{NAME}]\ntype = s3\nprovider = {provider}\nendpoint = http://127.0.0.1:{self.port}\n"
            "region = us-east-1\n"
            f"env_auth = false\naccess_key_id = {KEY}\nsecret_access_key = {SECRET}\n"
        )

    def stop(self) -> None:
        """Kill the server, which breaks the transfers in progress."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bucket]:
    """A running server. Processes that inherit the test's environment know its remote."""
    if shutil.which("rclone") is None:
        pytest.skip("rclone is not installed (.ci/run installs it)")
    server = Bucket(tmp_path / "bucket")
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    try:
        server.start()
        yield server
    finally:
        server.stop()
