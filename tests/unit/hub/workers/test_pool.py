"""Fragment assignment to workers, and remote tensor proxies."""

from collections import deque

import torch

from tests.helpers.garbage_collector import gc_disabled
from torchtitan_diloco.hub.remote_tensor import (
    Handle,
    RemoteUpload,
    digest_of,
    place_of,
    remote_tensor,
)
from torchtitan_diloco.hub.storage.tensor_files import fragment_of
from torchtitan_diloco.hub.workers.pool import assign_fragments
from torchtitan_diloco.outer.digest import digest
from torchtitan_diloco.outer.quorum import Member


def test_parts_are_dealt_by_bytes_the_largest_first() -> None:
    assert assign_fragments([1000, 300, 700, 50], 2) == [0, 1, 1, 0]
    assert assign_fragments([5, 5, 5, 5], 2) == [0, 1, 0, 1]
    assert assign_fragments([7], 3) == [0]
    sizes = [97, 31, 60, 60, 12, 88, 45, 3, 71]
    owners = assign_fragments(sizes, 3)
    shares = [sum(size for size, owner in zip(sizes, owners, strict=True) if owner == k) for k in range(3)]
    assert max(shares) <= 4 / 3 * sum(sizes) / 3


@gc_disabled()
def test_unreferenced_remote_tensor_is_released() -> None:
    dropped: deque[str] = deque()
    anchor = remote_tensor(Handle("a", "http://w/parts/a", dropped), 10, torch.float32, "its digest")
    assert (anchor.numel(), anchor.nbytes, anchor.shape, anchor.dtype) == (10, 40, (10,), torch.float32)
    assert place_of(anchor) == "http://w/parts/a" and digest_of(anchor) == "its digest"
    held = {"x": anchor}
    del anchor
    assert not dropped
    held.clear()
    assert list(dropped) == ["a"]


@gc_disabled()
def test_what_was_brought_outlives_its_upload() -> None:
    dropped: deque[str] = deque()
    upload = RemoteUpload(Handle("u", ":1/parts/u", dropped), 40, "anchor", Member(0, "a"))
    assert upload.missing() == [(0, 40)] and not upload.complete
    assert upload.update({"missing": [[8, 16]], "digest": "", "refused": ""})
    assert not upload.update({"missing": [[8, 16]], "digest": "", "refused": ""})
    assert upload.update({"missing": [], "digest": "d", "refused": ""}) and upload.complete
    anchor = upload.values()
    del upload
    assert not dropped and anchor.shape == (10,) and digest_of(anchor) == "d"
    del anchor
    assert list(dropped) == ["u"]


def test_tensors_here_are_as_they_were() -> None:
    tensor = torch.arange(4.0)
    assert place_of(tensor) == "" and digest_of(tensor) == digest(tensor)


def test_fragment_is_parsed_from_the_tensor_name() -> None:
    names = (
        "anchor.3",
        "momentum.12-v5-0a.safetensors",
        "residual.7[0:10]",
        "residual.7[0:10]-v1-f.safetensors",
    )
    assert [fragment_of(name) for name in names] == [3, 12, 7, 7]
