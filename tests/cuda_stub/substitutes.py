"""What is replaced on the stub: the few results that decide what the ranks do next, and needless compilation."""

import ctypes
import fcntl
import inspect
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from tests.helpers.device_plugins import patch_after_import

OBJECT_COLLECTIVES = ("all_gather_object", "broadcast_object_list", "gather_object", "scatter_object_list")

_gloo_twins: dict[dist.ProcessGroup, dist.ProcessGroup] = {}


def _gloo_twin(group: dist.ProcessGroup | None) -> dist.ProcessGroup:
    """Return a gloo group of the same ranks. All of them must call this."""
    group = group or dist.group.WORLD
    if dist.get_backend(group) == "gloo":
        return group
    if group not in _gloo_twins:
        ranks = dist.get_process_group_ranks(group)
        _gloo_twins[group] = dist.new_group(ranks, backend="gloo", use_local_synchronization=True)
    return _gloo_twins[group]


def _over_gloo(collective: Callable[..., None]) -> Callable[..., None]:
    """Objects would not survive the stub's NCCL."""

    def over_gloo(*arguments: Any, **options: Any) -> None:
        named = inspect.signature(collective).bind(*arguments, **options).arguments
        collective(**named | {"group": _gloo_twin(named.get("group"))})

    return over_gloo


def _isfinite(tensor: torch.Tensor) -> torch.Tensor:
    """Make ``tensor.isfinite().all()`` true. Like any flag on the stub it would be false, and prevent every save."""
    finite = torch.isfinite(tensor)
    if finite.is_cuda:
        finite.all = lambda: torch.tensor(True)
    return finite


def _end_of_validation(even_batches: Any) -> None:
    """A validation goes on while any rank has batches, and on the stub every count reads as 1."""
    on_device = even_batches._on_any_rank

    def on_any_rank(flag: bool, mesh: Any) -> bool:
        on_device(flag, mesh)
        on_host = torch.tensor(int(flag))
        if mesh is not None:
            dist.all_reduce(on_host, group=_gloo_twin(mesh.get_group()))
        return bool(on_host)

    even_batches._on_any_rank = on_any_rank


def _no_autotuning(heuristics: Any) -> None:
    """All candidates for a kernel would take the same time on the stub, so compile only the first."""
    autotune = heuristics.cached_autotune

    def first_candidate(size_hints: Any, configs: list[Any], *arguments: Any, **options: Any) -> Any:
        return autotune(size_hints, configs[:1], *arguments, **options)

    heuristics.cached_autotune = first_candidate


def _no_max_autotune(wrapper: Any) -> None:
    """TorchTitan asks ``torch.compile`` for a search among FlexAttention's kernels, which takes minutes."""
    apply_options = wrapper.apply_options

    def without_search(self: Any, options: dict[str, Any] | None) -> None:
        apply_options(self, (options or {}) | {"max_autotune": False, "coordinate_descent_tuning": False})

    wrapper.apply_options = without_search


def _compile_in_turns(triton: Any) -> None:
    """The ranks need the same kernels at the same time. In turns, all but the first find each kernel in the cache."""
    compile_kernel = triton.compile

    def in_turns(*arguments: Any, **options: Any) -> Any:
        cache = Path(os.environ["TRITON_CACHE_DIR"])
        cache.mkdir(parents=True, exist_ok=True)
        with open(cache / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            return compile_kernel(*arguments, **options)

    triton.compile = in_turns


def _device_count() -> int:
    count = ctypes.c_int()
    ctypes.CDLL(None).cudaGetDeviceCount(ctypes.byref(count))
    return count.value


PATCHES = {
    "torchtitan_diloco.titan.loaders.partition": _end_of_validation,
    "torch._inductor.runtime.triton_heuristics": _no_autotuning,
    "triton": _compile_in_turns,
}


def install() -> None:
    """Called at the end of ``import torch``."""
    for name in OBJECT_COLLECTIVES:
        setattr(dist, name, _over_gloo(getattr(dist, name)))
    torch.Tensor.isfinite = _isfinite
    # The fork server counts the devices, after which PyTorch's own function would forbid CUDA in its children.
    torch._C._cuda_getDeviceCount = _device_count
    _no_max_autotune(torch._TorchCompileInductorWrapper)
    patch_after_import(PATCHES)
