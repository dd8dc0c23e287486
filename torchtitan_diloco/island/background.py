"""Daemon threads with futures. Unlike an executor's threads, one that waits for a dead peer cannot block the exit."""

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from torchtitan_diloco.runtime import threading

T = TypeVar("T")


def in_background(call: Callable[..., T], *arguments: Any) -> "Future[T]":
    """Run a blocking call in a thread that does not keep the process alive."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(call(*arguments))
        except BaseException as error:  # noqa: BLE001 - handed to whoever reads the future
            future.set_exception(error)

    threading.Thread(target=run, daemon=True, name=call.__name__).start()
    return future
