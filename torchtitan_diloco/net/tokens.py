"""Read secret files: the hub's token table, an island's token and the worker secret."""

import hashlib
import hmac
import logging
import os
import re
import shlex
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from torchtitan_diloco.config.schema.run import TransportConfig
from torchtitan_diloco.errors import Finding, UserError, WrongToken
from torchtitan_diloco.net.account_tokens import GUIDE, READ_ONLY, account_token
from torchtitan_diloco.net.http.tls import client_context
from torchtitan_diloco.store.folder import island_name

logger = logging.getLogger(__name__)

OPERATOR, READER = "operator", "reader"
OWNER = "the account"
"""The name of the account's token, which has every role."""
SHORTEST = 16
_NAME = re.compile("|".join([island_name("(0|[1-9][0-9]*)"), OPERATOR, READER]))
_TOKEN = re.compile(rf"[\x21-\x7e]{{{SHORTEST},}}")
_MAKE = "make one with `openssl rand -hex 32`"
_LIMIT = 1 << 20  # bytes


def digest(token: str) -> bytes:
    """Hash a token for storage and comparison. Digests have a fixed length and do not reveal the token if printed."""
    return hashlib.sha256(token.encode("utf-8", "replace")).digest()


def proof_of(key: bytes, data: bytes) -> str:
    """Return proof that a message's author knows the token whose digest is ``key``."""
    return hmac.new(key, data, "sha256").hexdigest()


def read_tokens(path: str) -> dict[str, bytes]:
    """Read ``hub.tokens`` as name -> token digest. Raises UserError, which never quotes a token."""
    return {name: digest(token) for name, token in read_token_table(path).items()}


def read_token_table(path: str) -> dict[str, str]:
    """Like ``read_tokens``, with the tokens themselves."""
    try:
        entries = tomllib.loads(read_private(path, "hub.tokens"))
    except tomllib.TOMLDecodeError as error:
        where = re.search(r"at (line \d+)|at end", str(error))
        raise UserError(
            f"hub.tokens: {path} is not valid TOML ({where[0] if where else 'malformed'}); write lines such as "
            f'{island_name(0)} = "TOKEN"'
        ) from None
    _check(path, entries)
    return entries


def _check(path: str, entries: Mapping[str, Any]) -> None:
    found: set[str] = set()
    for name, token in entries.items():
        if not _NAME.fullmatch(name):
            raise UserError(
                f"hub.tokens: {path} names {name!r}; names are {island_name(0)}, {island_name(1)} and so on, "
                f"{OPERATOR} and {READER}"
            )
        if not isinstance(token, str) or not _TOKEN.fullmatch(token):
            raise UserError(f"hub.tokens: {path}: {name} needs {_rule()}; {_MAKE}")
        if token in found:
            raise UserError(f"hub.tokens: {path}: {name} has a duplicate token; {_MAKE}")
        found.add(token)
    if not found:
        raise UserError(f'hub.tokens: {path} has no entries; write lines such as {island_name(0)} = "TOKEN"')


def read_token(path: str, setting: str = "transport.token_file") -> str:
    """Read a token from the file that ``setting`` names. Raises UserError, which never quotes it."""
    return _read_one(path, setting, "ask for it where the hub runs")


def _read_account_token(path: str) -> str:
    """Raises WrongToken, so that a job keeps its chain until the file is repaired."""
    remedy = f"copy it again, or delete it to get a new one ({GUIDE})"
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
        table[READER] = digest(_read_account_token(account_token(READ_ONLY)))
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


def read_secret(path: str) -> str:
    """Read ``hub.worker_secret``, shared by a hub and its workers. Raises UserError, which never quotes it."""
    return _read_one(path, "hub.worker_secret", f"{_MAKE} and copy it to each worker")


def _read_one(path: str, setting: str, remedy: str) -> str:
    token = read_private(path, setting).strip()
    if not _TOKEN.fullmatch(token):
        raise UserError(Finding(f"{setting}: {path} must hold {_rule()}, on one line and alone", remedy))
    return token


def _rule() -> str:
    return f"a token of at least {SHORTEST} visible ASCII characters"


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
            return file.read(_LIMIT).decode("utf-8-sig")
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
