"""The tokens that are kept for the user's account, and that every run uses unless it names others."""

import os
import secrets
import shlex
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.errors import WrongToken, os_reason
from torchtitan_diloco.util.paths import config_folder
from torchtitan_diloco.util.runtime import time

FOLDER = "TORCHTITAN_DILOCO_TOKENS"
"""The environment variable that hands the tokens' folder to child processes, and into containers."""
FULL = "token"
"""The file of the token that permits everything."""
READ_ONLY = "reader.token"
"""The file of the token for browsers and scrapers."""
GUIDE = "docs/guides/access.md"
WRITE_S = 2.0
"""How long an empty token's file may be one that another process is writing."""


def token_path(name: str = FULL) -> Path:
    return Path(os.environ.get(FOLDER) or config_folder()) / name


def account_token(name: str = FULL) -> str:
    """Return the path of one of the account's tokens, which is made if it is missing. Raises WrongToken."""
    path = token_path(name)
    try:
        create_token(path)
    except OSError as error:
        raise WrongToken(
            f"the account's token {path} cannot be created ({os_reason(error)}); set XDG_CONFIG_HOME to a writable "
            f"folder, or name a token's file ({GUIDE})"
        ) from None
    return str(path)


def fall_back_to(dump_folder: str) -> None:
    """Keep the tokens of this process and its children in ``dump_folder`` if the home folder cannot hold them."""
    try:
        account_token()
    except WrongToken:
        os.environ[FOLDER] = os.path.abspath(Path(dump_folder, f".tokens-{os.getuid()}"))


def create_token(path: Path) -> None:
    """Write a new token that only its owner can read, unless the file exists. Raises OSError.

    Of several processes that do this at once, on any machines, the first one wins.
    """
    if not path.exists():
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(FileExistsError):
            _publish_new(path)
    deadline = time.monotonic() + WRITE_S
    while not path.stat().st_size and time.monotonic() < deadline:
        time.sleep(0.05)


def _publish_new(path: Path) -> None:
    """Make the file appear whole, if the file system has links. Raises FileExistsError if another process was first."""
    draft = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        _write_new(draft)
        try:
            os.link(draft, path)  # unlike a rename, this never replaces a token that is in use
        except OSError:
            _write_new(path)
    finally:
        draft.unlink(missing_ok=True)


def _write_new(path: Path) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(f"{secrets.token_hex(32)}\n")
        file.flush()
        os.fsync(file.fileno())


def how_to_copy(source: str, token_file: str = "") -> str:
    """Say how this machine gets the token that ``source`` has. ``token_file`` is the file that the run names, if any."""
    target = shlex.quote(os.path.abspath(token_file or token_path()))
    theirs = f"RUN_FOLDER/{Path(token_file).name}" if token_file else f".config/torchtitan-diloco/{FULL}"
    return f"copy the token from {source} with `scp -p HOST:{theirs} {target}` ({GUIDE})"
