"""Measure an island's peak memory in the phases that may need more than training does.

Run as: python -m tests.helpers.memory_probe MEGABYTES OUT.

Trains a model of that size in a manual loop over the gloo transport, with a peer in another process. Writes each phase's
peak as JSON, in bytes above the resident size after the first inner step. That baseline includes parameters, gradients
and Adam's moments, but no outer-loop state.
"""

import gc
import json
import multiprocessing
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.synchronize import Event
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import torch
from torch import nn

from tests.helpers.methods import method_of
from tests.helpers.optional_torchft import lighthouse_server
from torchtitan_diloco.config.schema.diloco import (
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.exchange.gloo.transport import GlooTransport
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo

LAYERS = 8
STEPS = 100_000


class Peaks:
    """The highest resident size of this process, sampled every 2 ms."""

    def __init__(self) -> None:
        self.base = psutil.Process().memory_info().rss
        self.found: dict[str, int] = {}

    @contextmanager
    def of(self, name: str | Callable[[], str]) -> Iterator[None]:
        """Record the peak of phase ``name``. If the phase changes, pass a callable, which is evaluated after each sample."""
        process, stop = psutil.Process(), threading.Event()

        def sample() -> None:
            size = process.memory_info().rss - self.base
            moment = name if isinstance(name, str) else name()
            self.found[moment] = max(self.found.get(moment, size), size)

        def watch() -> None:
            while not stop.wait(0.002):
                sample()

        sample()
        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
            sample()


def make(
    number: int, megabytes: int, address: str, folder: Path, settings: dict
) -> tuple[nn.Module, DiLoCo, Callable[[], None]]:
    torch.manual_seed(number)
    width = round((megabytes * 2**20 / 4 / LAYERS) ** 0.5)
    model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(LAYERS)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)

    def step() -> None:
        optimizer.zero_grad()
        model(torch.randn(4, width)).square().mean().backward()
        optimizer.step()

    method = method_of(
        model,
        SemiSyncConfig(sync_every=LAYERS, **settings),
        folder,
        lambda merge: GlooTransport(
            IslandConfig(id=number),
            LighthouseConfig(address=address, quorum_interval_s=0.05),
            TransportConfig(exchange_timeout_s=60.0),
            merge,
        ),
        island=number,
        steps=STEPS,
        incarnation=f"start-{number}",
    )
    return model, method, step


def peer(
    megabytes: int,
    address: str,
    folder: str,
    settings: dict,
    has_joined: Event,
    news: "multiprocessing.Queue[dict]",
) -> None:
    """Run the other island: join and heal, train two windows, leave, and report its peaks.

    ``has_joined`` is set before its first inner step, and so before any slot includes its delta.
    """
    torch.set_num_threads(1)
    gc.disable()  # as in TorchTitan's trainer
    _, method, step = make(1, megabytes, address, Path(folder), settings)
    step()  # allocates gradients and moments
    peaks = Peaks()
    with peaks.of("receiving a heal"):
        at = method.join(0)
    has_joined.set()
    for _ in range(2 * LAYERS):
        step()
        at = method.after_inner_step(at + 1, 10)
    method.leave("done")
    news.put(peaks.found)


def measure(megabytes: int, settings: dict) -> dict[str, int]:
    torch.set_num_threads(1)
    gc.disable()  # as in TorchTitan's trainer
    server = lighthouse_server(bind="127.0.0.1:0", min_replicas=1, join_timeout_ms=300, quorum_tick_ms=20)
    address = f"http://127.0.0.1:{server.address().rsplit(':', 1)[1]}"
    context = multiprocessing.get_context("spawn")
    news, has_joined = context.Queue(), context.Event()
    with TemporaryDirectory() as folder:
        _, method, step = make(0, megabytes, address, Path(folder), settings)
        step()
        peaks = Peaks()
        with peaks.of("inner step"):
            step()
        with peaks.of("founding"):
            at = method.join(0)

        def train(enough: Callable[[int], bool]) -> None:
            nonlocal at
            count = 0
            while not enough(count):
                step()
                at = method.after_inner_step(at + 1, 10)
                count += 1

        train(lambda count: count >= LAYERS)  # allocates momentum
        with peaks.of("window alone"):
            train(lambda count: count >= LAYERS)
        other = context.Process(target=peer, args=(megabytes, address, folder, settings, has_joined, news))
        other.start()
        # The slot in progress by then may be the first that includes the peer.
        with peaks.of(lambda: "window with a peer" if has_joined.is_set() else "serving a heal"):
            train(lambda count: not news.empty())
        received = news.get()
        method.leave("done")
        other.join(30)
    server.shutdown()
    return {**peaks.found, **received}


def main() -> None:
    megabytes, out = int(sys.argv[1]), Path(sys.argv[2])
    result = {
        "whole": measure(megabytes, {}),
        "streaming": measure(megabytes, {"fragments": 4, "overlap": 3}),
    }
    out.write_text(json.dumps(result))


if __name__ == "__main__":
    main()
