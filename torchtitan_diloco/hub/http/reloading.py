"""Pick up changed tokens and certificates while a server runs."""

import asyncio
import logging
import os
from collections.abc import Callable
from functools import partial

import uvicorn

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.net.auth_tokens import read_tokens
from torchtitan_diloco.net.tls import check_certificate

logger = logging.getLogger(__name__)


class WatchedFiles:
    """Calls ``load`` whenever the files have changed. If it fails, whatever it loaded before stays in use."""

    def __init__(self, paths: list[str], load: Callable[[], None]) -> None:
        self._paths, self._load = paths, load
        self._seen: object = None  # the files may have changed since the server read them
        self._problem = ""

    def check(self) -> None:
        try:
            # A change of permissions shows in ctime.
            now = [(s.st_ino, s.st_size, s.st_mtime_ns, s.st_ctime_ns) for s in map(os.stat, self._paths)]
            if now != self._seen:
                self._load()
                if self._seen is not None:
                    logger.info("reloaded %s", " and ".join(self._paths))
            self._seen, self._problem = now, ""
        except (OSError, UserError) as error:
            if self._problem != (problem := str(error)):
                logger.warning("%s; the previous version stays in use", problem)
            self._problem = problem


def reload_credentials(config: uvicorn.Config, access: Access, tokens: str) -> None:
    """Have a server check its certificate and the file ``tokens`` about once a second."""
    watched = [WatchedFiles([tokens], lambda: access.replace(read_tokens(tokens)))] if tokens else []
    if config.ssl_certfile:
        cert, key = str(config.ssl_certfile), str(config.ssl_keyfile or "")
        watched.append(
            WatchedFiles([cert, key] if key else [cert], partial(_load_certificate, config, cert, key))
        )

    async def check() -> None:
        for files in watched:
            await asyncio.to_thread(files.check)

    if watched:
        config.callback_notify, config.timeout_notify = check, 0


def _load_certificate(config: uvicorn.Config, cert: str, key: str) -> None:
    """Open connections keep the certificate with which they began."""
    check_certificate(cert, key)  # a failed load could leave the server's context without a key
    assert config.ssl is not None
    config.ssl.load_cert_chain(cert, key or None)
