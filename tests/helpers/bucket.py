"""A real S3 server on loopback, `rclone serve s3`, with outages.

Import the fixture with ``from tests.helpers.bucket import bucket  # noqa: F401``. Tests that use it skip without rclone.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.helpers.timeouts import until_ready

NAME, BUCKET = "store", "spools"
KEY, SECRET = "test-access-key", "test-secret-key"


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
        """Return a folder of the bucket as `mirror` and [[syncer.mirrors]] name it."""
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

    def start(self) -> None:
        """Start the server and wait until it listens."""
        log = self._folder / "server.log"
        command = ["rclone", "serve", "s3", f"--addr=127.0.0.1:{self.port}", f"--auth-key={KEY},{SECRET}"]
        with open(log, "wb") as file:
            self._process = subprocess.Popen(
                [*command, str(self.objects.parent)],
                env=os.environ | self.environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        ports = lambda: re.findall(r"http://127\.0\.0\.1:(\d+)/", log.read_text())
        until_ready(self._process, ports, log)
        self.port = int(ports()[0])
        (self._folder / "rclone.conf").write_text(
            f"[{NAME}]\ntype = s3\nprovider = Rclone\nendpoint = http://127.0.0.1:{self.port}\nregion = us-east-1\n"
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
        pytest.skip("rclone is not installed; the tests need 1.65 or newer, as on conda-forge")
    if (
        subprocess.run(["rclone", "serve", "s3", "--help"], capture_output=True).stdout.find(b"--auth-key")
        < 0
    ):
        pytest.skip("this rclone has no `serve s3`; the tests need 1.65 or newer, as on conda-forge")
    server = Bucket(tmp_path / "bucket")
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    try:
        server.start()
        yield server
    finally:
        server.stop()
