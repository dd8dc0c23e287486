"""Publish a server's port in a file."""

from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.files import write_whole


def write_port(path: Path, port: int | str) -> None:
    """Write the port file atomically. Raises UserError when it cannot be written."""
    try:
        write_whole(path, [f"{port}\n".encode()])
    except OSError as error:
        raise UserError(
            f"--port-file {path}: cannot be written: {error.strerror}; give a writable path"
        ) from None
