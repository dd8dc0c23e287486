"""The graph interface of ``torch.cuda`` on the simulator, so that TorchTitan's own wrappers capture and replay."""

from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import torch


@contextmanager
def capturing(graph: Any, stream: torch.Stream | None = None, **_: Any) -> Iterator[None]:
    """The counterpart of ``torch.cuda.graph``, for a ``torch.sim.Graph``."""
    torch.sim.synchronize()
    with torch.sim.stream(stream or torch.Stream()), torch.random.fork_rng(devices=[]):
        graph.begin()
        try:
            yield
        finally:
            graph.end()


def present_as_cuda(wrappers: Any) -> None:
    """Make TorchTitan's module of graph wrappers, and no other, take the simulator for an NVIDIA GPU."""
    cuda = SimpleNamespace(
        **vars(torch.sim), CUDAGraph=torch.sim.Graph, graph=capturing, graph_pool_handle=object
    )
    wrappers.torch = SimpleNamespace(**vars(torch) | {"cuda": cuda})
    if hasattr(wrappers, "_unsupported_reason"):  # TorchTitan 0.5 compares the accelerator's own type
        wrappers._unsupported_reason = lambda: None
    wrappers.utils = SimpleNamespace(device_type="cuda")
