"""Serve PyTorch's rendezvous store on one address."""

from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from torchtitan_diloco.util.network import bind, bracketed


def serve_store(host: str, port: int, timeout: timedelta) -> tuple[dist.TCPStore, str]:
    """Return a store that listens only on ``host`` while referenced, and its address. Port 0 selects a free port."""
    # A socket of our own, which the store takes over: TCPStore by itself listens on every interface.
    listener = bind(host, port)
    port = listener.getsockname()[1]
    # PyTorch 2.16 has only libuv, and warns about this argument.
    older_backend: dict[str, Any] = {"use_libuv": False} if torch.__version__ < "2.16" else {}
    store = dist.TCPStore(
        host,
        port,
        is_master=True,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
        timeout=timeout,
        **older_backend,
    )
    return store, f"{bracketed(host)}:{port}"
