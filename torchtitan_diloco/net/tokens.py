"""The secrets of a run, and the proofs that a peer holds one.

The secrets are the hub's token table, an island's token and the worker secret. Every run that names no tokens uses those
that are kept for the user's account.
"""

import hashlib
import hmac
import json
import logging
import os
import re
import secrets
import shlex
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

import tomli

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import Finding, UserError, WrongToken, os_reason
from torchtitan_diloco.net.http.tls import client_context
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.folder import island_name
from torchtitan_diloco.util.files import config_folder
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

OPERATOR, READER = "operator", "reader"
OWNER = "the account"
"""The name of the account's token, which has every role."""
SHORTEST = 16
_NAME = re.compile("|".join([island_name("(0|[1-9][0-9]*)"), OPERATOR, READER]))
_TOKEN = re.compile(rf"[\x21-\x7e]{{{SHORTEST},}}")
_RULE = f"a token of at least {SHORTEST} visible ASCII characters"
_MAKE = "make one with `openssl rand -hex 32`"
_PEER = "a site of the run"
_FILE_LIMIT = 1 << 20  # bytes

FOLDER_VARIABLE = "TORCHTITAN_DILOCO_TOKENS"
"""The environment variable that hands the tokens' folder to child processes, and into containers."""
FULL_TOKEN = "token"
"""The file of the token that permits everything."""
READER_TOKEN = "reader.token"
"""The file of the token for browsers and scrapers."""
ACCESS_GUIDE = "docs/guides/access.md"
WRITE_S = 2.0
"""How long an empty token's file may be one that another process is writing."""


def digest(token: str) -> bytes:
    """Hash a token for storage and comparison. Digests have a fixed length and do not reveal the token if printed."""
    return hashlib.sha256(token.encode("utf-8", "replace")).digest()


def proof_of(key: bytes, data: bytes) -> str:
    """Return proof that a message's author knows the token whose digest is ``key``."""
    return hmac.new(key, data, "sha256").hexdigest()


def is_same_proof(given: str | None, expected: str) -> bool:
    """Compare a proof from the network in constant time."""
    return hmac.compare_digest((given or "").encode(errors="replace"), expected.encode())


def read_private(path: str, setting: str, holds: str = "the tokens") -> str:
    """Read a file that only its owner may read. Raises UserError, which never quotes its contents."""
    try:
        with open(path, "rb") as file:
            if os.fstat(file.fileno()).st_mode & 0o066:
                raise UserError(
                    Finding(
                        f"{setting}: users other than its owner may read or write {path}",
                        f"run `chmod 600 {shlex.quote(path)}`",
                    )
                )
            return file.read(_FILE_LIMIT).decode("utf-8-sig")
    except OSError as error:
        raise UserError(
            Finding(
                f"{setting}: {path} cannot be read ({error.strerror})", "correct the path or its permissions"
            )
        ) from None
    except UnicodeDecodeError:
        raise UserError(
            Finding(f"{setting}: {path} is not a text file", f"give the file with {holds}")
        ) from None


def _read_one(path: str, setting: str, remedy: str) -> str:
    token = read_private(path, setting).strip()
    if not _TOKEN.fullmatch(token):
        raise UserError(Finding(f"{setting}: {path} must hold {_RULE}, on one line and alone", remedy))
    return token


def token_path(name: str = FULL_TOKEN) -> Path:
    return Path(os.environ.get(FOLDER_VARIABLE) or config_folder()) / name


def account_token(name: str = FULL_TOKEN) -> str:
    """Return the path of one of the account's tokens, which is made if it is missing. Raises WrongToken."""
    path = token_path(name)
    try:
        create_token(path)
    except OSError as error:
        raise WrongToken(
            f"the account's token {path} cannot be created ({os_reason(error)}); set XDG_CONFIG_HOME to a writable "
            f"folder, or name a token's file ({ACCESS_GUIDE})"
        ) from None
    return str(path)


def fall_back_to(dump_folder: str) -> None:
    """Keep the tokens of this process and its children in ``dump_folder`` if the home folder cannot hold them."""
    try:
        account_token()
    except WrongToken:
        os.environ[FOLDER_VARIABLE] = os.path.abspath(Path(dump_folder, f".tokens-{os.getuid()}"))


def create_token(path: Path) -> None:
    """Write a new token that only its owner can read, unless the file exists. Raises OSError.

    Of several processes that do this at once, on any machines, the first one wins.
    """
    if not path.exists():
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(FileExistsError):  # another process was first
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


def how_to_copy(source: str, token_file: str = "", setting: str = "transport.token_file") -> str:
    """Say how this machine gets the token that ``source`` has. ``token_file`` is the file that ``setting`` names, if any.

    The copy never replaces the account's token, which this machine's other runs use.
    """
    of_account = f".config/torchtitan-diloco/{FULL_TOKEN}"
    if token_file:
        command = f"scp -p HOST:FILE {shlex.quote(os.path.abspath(token_file))}"
        return (
            f"copy the token from {source} with `{command}`, where FILE is the {setting} there, or else "
            f"{of_account} ({ACCESS_GUIDE})"
        )
    command = f"scp -p HOST:{of_account} NEW_FILE"
    return f"copy the token from {source} with `{command}` and give that file as {setting} ({ACCESS_GUIDE})"


def read_tokens(path: str) -> dict[str, bytes]:
    """Read ``hub.tokens`` as name -> token digest. Raises UserError, which never quotes a token."""
    return {name: digest(token) for name, token in read_token_table(path).items()}


def read_token_table(path: str) -> dict[str, str]:
    """Like ``read_tokens``, with the tokens themselves."""
    try:
        entries = tomli.loads(read_private(path, "hub.tokens"))
    except tomli.TOMLDecodeError as error:
        where = re.search(r"at (line \d+)|at end", str(error))
        raise UserError(
            f"hub.tokens: {path} is not valid TOML ({where[0] if where else 'malformed'}); write lines such as "
            f'{island_name(0)} = "TOKEN"'
        ) from None
    _check_table(path, entries)
    return entries


def _check_table(path: str, entries: Mapping[str, object]) -> None:
    found: set[str] = set()
    for name, token in entries.items():
        if not _NAME.fullmatch(name):
            raise UserError(
                f"hub.tokens: {path} names {name!r}; names are {island_name(0)}, {island_name(1)} and so on, "
                f"{OPERATOR} and {READER}"
            )
        if not isinstance(token, str) or not _TOKEN.fullmatch(token):
            raise UserError(f"hub.tokens: {path}: {name} needs {_RULE}; {_MAKE}")
        if token in found:
            raise UserError(f"hub.tokens: {path}: {name} has a duplicate token; {_MAKE}")
        found.add(token)
    if not found:
        raise UserError(f'hub.tokens: {path} has no entries; write lines such as {island_name(0)} = "TOKEN"')


def read_token(path: str, setting: str = "transport.token_file") -> str:
    """Read a token from the file that ``setting`` names. Raises UserError, which never quotes it."""
    return _read_one(path, setting, "ask for it where the hub runs")


def read_secret(path: str) -> str:
    """Read ``hub.worker_secret``, shared by a hub and its workers. Raises UserError, which never quotes it."""
    return _read_one(path, "hub.worker_secret", f"{_MAKE} and copy it to each worker")


def _read_account_token(path: str) -> str:
    """Raises WrongToken, so that a job keeps its chain until the file is repaired."""
    remedy = f"copy it again, or delete it to get a new one ({ACCESS_GUIDE})"
    try:
        return _read_one(path, "the account's token", remedy)
    except UserError as error:
        raise WrongToken(Finding.of(error)) from None


class TokenFile:
    """A client's token, which the operator may replace during a job. Without a path, it is the account's."""

    def __init__(self, path: str, setting: str = "transport.token_file") -> None:
        """Raises UserError, which is WrongToken for the account's token."""
        self.is_named = bool(path)
        self._path = path or account_token()
        self._setting = setting
        self.token = self._read()

    def _read(self) -> str:
        return read_token(self._path, self._setting) if self.is_named else _read_account_token(self._path)

    @property
    def key(self) -> bytes:
        """The key that signs messages in a spool, and the proofs between peers."""
        return digest(self.token)

    def reload(self) -> None:
        """Read the file again. An unusable one, such as a copy in progress, leaves the token as it was."""
        with suppress(UserError):
            self.token = self._read()


def account_digests() -> dict[str, bytes]:
    """Return the table of a server for which no tokens are named. Raises UserError."""
    table = {OWNER: TokenFile("").key}
    try:
        table[READER] = digest(_read_account_token(account_token(READER_TOKEN)))
    except WrongToken as error:  # training does not need this token
        logger.warning("no reader token is accepted: %s", error)
    return table


def hub_digests(path: str) -> dict[str, bytes]:
    """Return the table of a hub whose ``hub.tokens`` is ``path``. Raises UserError."""
    return read_tokens(path) if path else account_digests()


def require_files(transport: TransportConfig) -> None:
    """Raise UserError if the island's token file or the CA file for an https hub is unreadable."""
    if transport.token_file:
        read_token(transport.token_file)
    if transport.ca_file and transport.traits.hub_http:  # a spool opens no connections
        client_context(transport.ca_file)


@dataclass(frozen=True, slots=True)
class RunKey:
    """The digest of the run's token, and the file that the run names for it, if any.

    With its proofs, the islands at a Lighthouse show that they hold the token, without revealing it.
    """

    digest: bytes = field(repr=False)
    token_file: str = ""

    @classmethod
    def of(cls, transport: TransportConfig) -> Self:
        """Read the token. Raises WrongToken."""
        # A token for a hub belongs to one island, so its peers cannot check it.
        path = "" if transport.traits.uses_hub else transport.token_file
        try:
            return cls(TokenFile(path).key, path)
        except WrongToken:
            raise
        except UserError as error:
            raise WrongToken(f"{error}, or {how_to_copy(_PEER, path)}") from None

    @classmethod
    def if_present(cls, transport: TransportConfig) -> Self | None:
        """Like ``of``, for a machine that need not have a token. It makes none."""
        if transport.token_file or os.path.exists(token_path()):
            with suppress(WrongToken):
                return cls.of(transport)
        return None

    def proof(self, purpose: str, *subject: str | int) -> str:
        """Return a proof that is of no use for any other purpose or subject."""
        return proof_of(self.digest, json.dumps([purpose, *subject]).encode())

    @property
    def tag(self) -> str:
        """A public name of the token. It tells runs apart, and proves nothing."""
        return self.proof("tag")[:16]

    def ticket(self, run_id: str, server: Member) -> str:
        """Return what admits a request to one incarnation's server. A later user of its port gains nothing by it."""
        return self.proof("ticket", run_id, server.island, server.incarnation)

    def answer(self, challenge: str, server: Member) -> str:
        """Return what shows a client that it has reached ``server``, and not a later user of its port."""
        return self.proof("answer", challenge, server.island, server.incarnation)

    def refusal(self, whose: str) -> WrongToken:
        """Build the error with which an island leaves, because ``whose`` token differs from its own."""
        return WrongToken(
            f"transport.token_file: {whose} at this Lighthouse has another token than this island. If that is your "
            f"run, {how_to_copy(_PEER, self.token_file)}. Otherwise, start a Lighthouse of your own"
        )
