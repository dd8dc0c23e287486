"""Proxies for tensors held by workers. They have a shape and dtype but support no arithmetic.

A worker frees a tensor once this process drops the last reference to its handle.
"""

import weakref
from collections import deque
from collections.abc import Iterable
from typing import Any

import torch

from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.digest import digest
from torchtitan_diloco.outer.quorum import Member


class Handle:
    """A tensor's key at a worker. ``place`` is its URL for islands; ``read`` is the monotonic time of the last read."""

    def __init__(self, key: str, place: str, dropped: "deque[str]") -> None:
        """Create a handle whose key is appended to ``dropped``, from any thread, when it is no longer referenced."""
        self.key, self.place = key, place
        self.read = 0.0
        weakref.finalize(self, dropped.append, key).atexit = False


class RemoteTensor(torch.Tensor):
    """Proxy of a worker's tensor. For an anchor, ``digest`` is the digest that the worker computed."""

    handle: Handle
    digest: str


def remote_tensor(handle: Handle, numel: int, dtype: torch.dtype, digest: str = "") -> RemoteTensor:
    """A flat tensor at a worker; it takes no memory here."""
    tensor: RemoteTensor = torch.Tensor._make_subclass(
        RemoteTensor, torch.empty(numel, dtype=dtype, device="meta")
    )
    tensor.handle, tensor.digest = handle, digest
    return tensor


def digest_of(tensor: torch.Tensor) -> str:
    """Return ``outer.digest.digest`` of a local or remote tensor."""
    return tensor.digest if isinstance(tensor, RemoteTensor) else digest(tensor)


def place_of(tensor: torch.Tensor) -> str:
    """Return the tensor's URL at a worker, or "" if this process serves it."""
    return tensor.handle.place if isinstance(tensor, RemoteTensor) else ""


def last_read_of(tensors: Iterable[torch.Tensor]) -> float:
    return max((t.handle.read for t in tensors if isinstance(t, RemoteTensor)), default=0.0)


class RemoteUpload(Upload):
    """Last known progress of an upload to a worker. ``refused`` is the reason if the worker rejected it."""

    def __init__(self, handle: Handle, nbytes: int, kind: str, member: Member) -> None:
        """kind: "payload", "anchor" or "momentum"."""
        self.handle, self.nbytes, self.kind, self.member = handle, nbytes, kind, member
        self.data = remote_tensor(handle, nbytes, torch.uint8)
        self.digest = self.refused = ""
        self._gaps = [(0, nbytes)]

    @property
    def place(self) -> str:
        return self.handle.place

    def check(self, offset: int, size: int) -> None:
        raise RequestError("gone", "this upload goes to a worker; request its location again")

    def missing(self) -> list[tuple[int, int]]:
        return list(self._gaps)

    def update(self, report: dict[str, Any]) -> bool:
        """Apply the worker's report and return whether the missing ranges changed."""
        before = self._gaps
        self._gaps = [(int(start), int(stop)) for start, stop in report["missing"]]
        self.digest, self.refused = str(report["digest"]), str(report["refused"])
        return self._gaps != before

    def values(self) -> torch.Tensor:
        return remote_tensor(self.handle, self.nbytes // 4, torch.float32, self.digest)
