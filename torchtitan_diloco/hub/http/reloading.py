"""Pick up changed tokens and certificates while a server runs."""

import asyncio
import logging
import os
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, Generic, TypeVar

import uvicorn

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.net.http.tls import server_context
from torchtitan_diloco.net.tokens import read_tokens

logger = logging.getLogger(__name__)

T = TypeVar("T")


class WatchedFiles(Generic[T]):
    """Whenever the files have changed, calls ``read`` in a thread and ``apply`` in the event loop.

    If either fails, the previous version stays in use.
    """

    def __init__(self, paths: list[str], read: Callable[[], T], apply: Callable[[T], None]) -> None:
        self._paths, self._read, self._apply = paths, read, apply
        self._seen: object = None  # the files may have changed since the server read them
        self._problem = ""

    def _version(self) -> object:
        # A change of permissions shows in ctime.
        return [(s.st_ino, s.st_size, s.st_mtime_ns, s.st_ctime_ns) for s in map(os.stat, self._paths)]

    async def check(self) -> None:
        try:
            if (now := await asyncio.to_thread(self._version)) != self._seen:
                self._apply(await asyncio.to_thread(self._read))
                if self._seen is not None:
                    logger.info("reloaded %s", " and ".join(self._paths))
            self._seen, self._problem = now, ""
        except (OSError, UserError) as error:
            if self._problem != (problem := str(error)):
                logger.warning("%s; the previous version stays in use", problem)
            self._problem = problem


def reload_credentials(config: uvicorn.Config, access: Access, tokens: str) -> None:
    """Have a server check its certificate and the file ``tokens`` about once a second."""
    cert, key = str(config.ssl_certfile or ""), str(config.ssl_keyfile or "")
    watched: list[WatchedFiles[Any]] = []

    def serve(context: ssl.SSLContext) -> None:
        """Switch new connections to ``context``. A failed load into the server's own would leave it without a key."""
        assert config.ssl is not None
        config.ssl.sni_callback = lambda connection, _name, _initial: setattr(connection, "context", context)

    async def check() -> None:
        for files in watched:
            await files.check()

    if tokens:
        watched.append(WatchedFiles([tokens], partial(read_tokens, tokens), access.replace))
    if cert:
        watched.append(WatchedFiles([cert, key or cert], partial(server_context, cert, key), serve))
    if watched:
        config.callback_notify, config.timeout_notify = check, 0
