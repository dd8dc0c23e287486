"""The islands that ``sync_cost`` compares: ours over the gloo transport, and stock TorchFT's DiLoCo.

Each runs in a process of its own, holds the same list of tensors, and does one slot when it is told to.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

ISLANDS = 2
TIMEOUT = timedelta(seconds=60)
OUTER = {"lr": 0.7, "momentum": 0.9, "nesterov": True}
STEP = 1e-3  # how far an inner step moves a parameter, roughly
UNGUARDED = "-unguarded"  # suffix of a job's kind


@dataclass(frozen=True, slots=True)
class Shape:
    """A Llama-like model; the default has 50 million parameters in 199 tensors."""

    dim: int = 352
    hidden: int = 960
    layers: int = 28
    vocabulary: int = 11_000

    def tensors(self) -> dict[str, tuple[int, ...]]:
        """Shape of each parameter by name."""
        found: dict[str, tuple[int, ...]] = {"tok_embeddings.weight": (self.vocabulary, self.dim)}
        for layer in range(self.layers):
            found |= {
                f"layers.{layer}.attention_norm.weight": (self.dim,),
                f"layers.{layer}.attention.wqkv.weight": (3 * self.dim, self.dim),
                f"layers.{layer}.attention.wo.weight": (self.dim, self.dim),
                f"layers.{layer}.ffn_norm.weight": (self.dim,),
                f"layers.{layer}.feed_forward.w1.weight": (self.hidden, self.dim),
                f"layers.{layer}.feed_forward.w2.weight": (self.dim, self.hidden),
                f"layers.{layer}.feed_forward.w3.weight": (self.hidden, self.dim),
            }
        return {**found, "norm.weight": (self.dim,), "output.weight": (self.vocabulary, self.dim)}

    def model(self) -> nn.Module:
        """The parameters alone; the same on every island."""
        generator = torch.Generator().manual_seed(0)
        root = nn.Module()
        for name, shape in self.tensors().items():
            *path, last = name.split(".")
            module = root
            for part in path:
                if not hasattr(module, part):
                    module.add_module(part, nn.Module())
                module = module.get_submodule(part)
            values = torch.randn(shape, generator=generator).mul_(0.02)
            module.register_parameter(last, nn.Parameter(values))
        return root


@dataclass(frozen=True, slots=True)
class Job:
    """What a process needs to be one island of one side. kind: "stock" or a wire format of ours."""

    kind: str
    island: int
    shape: Shape
    folder: str
    lighthouse: str
    fragments: int = 1


class Clock:
    """Where the time of a slot goes: seconds by what was done, from whatever threads."""

    def __init__(self) -> None:
        self.spent: dict[str, float] = {}
        self._lock = threading.Lock()

    @contextmanager
    def timed(self, what: str) -> Iterator[None]:
        began = time.perf_counter()
        try:
            yield
        finally:
            with self._lock:
                self.spent[what] = self.spent.get(what, 0.0) + time.perf_counter() - began

    def watch(self, owner: Any, name: str, what: str) -> None:
        """Count every call of ``owner.name`` from now on."""
        original: Callable[..., Any] = getattr(owner, name)

        def timed(*arguments: Any, **named: Any) -> Any:
            with self.timed(what):
                return original(*arguments, **named)

        setattr(owner, name, timed)


class Island(ABC):
    """One island. ``slot`` is what is timed."""

    def __init__(self, job: Job, clock: Clock) -> None:
        self.clock = clock
        self.model = job.shape.model()
        generator = torch.Generator().manual_seed(1 + job.island)
        longest = max(p.numel() for p in self.model.parameters())
        self._noise = torch.randn(longest, generator=generator).mul_(STEP)
        self.numel = sum(p.numel() for p in self.model.parameters())
        self.resident = (
            0  # bytes, once the parameters and every library are there, and nothing of an exchange yet
        )
        self.compiler = 0  # bytes of them for numba, however large the model is

    @torch.no_grad()
    def train(self) -> None:
        """Move the parameters, as inner steps do."""
        for parameter in self.model.parameters():
            parameter.add_(self._noise[: parameter.numel()].view_as(parameter))

    @abstractmethod
    def enter(self) -> None:
        """Find the other island. Both do so at the same time."""

    @abstractmethod
    def slot(self) -> int:
        """Exchange everything with the other island. Returns the bytes sent."""

    @abstractmethod
    def close(self) -> None:
        """Leave."""


class Ours(Island):
    """The production path: the method, the gloo transport, a Lighthouse."""

    def __init__(self, job: Job, clock: Clock) -> None:
        super().__init__(job, clock)
        import torchft  # noqa: F401 - takes 80 MB, which the stock side has also loaded before it measures

        from torchtitan_diloco.config.schema.diloco import (
            CodecConfig,
            IslandConfig,
            LighthouseConfig,
            OuterConfig,
            SemiSyncConfig,
            TransportConfig,
        )
        from torchtitan_diloco.config.schema.semi_sync import GuardConfig
        from torchtitan_diloco.exchange.gloo.transport import GlooTransport
        from torchtitan_diloco.island.group import IslandGroup
        from torchtitan_diloco.island.lifecycle.drain import DrainFlag
        from torchtitan_diloco.island.parameters import IslandParameters
        from torchtitan_diloco.outer import delta
        from torchtitan_diloco.outer.codec import make_codec
        from torchtitan_diloco.outer.kernels.jit import want
        from torchtitan_diloco.semi_sync import Setup, make_method
        from torchtitan_diloco.store.events import Trace

        wire = job.kind.removesuffix(UNGUARDED)
        guard = GuardConfig(mode="off" if job.kind.endswith(UNGUARDED) else "reject")
        if guard.mode == "off":  # the check for NaN alone needs only a sum
            delta.square_norm = lambda tile: abs(tile.sum().item())
        before = memory("VmRSS")
        want("step_sgd").result()
        self.resident = memory("VmRSS")
        self.compiler = self.resident - before
        group = IslandGroup()
        self.trace = Trace(Path(job.folder) / f"island-{job.island}", job.island, "first")
        self.method: Any = make_method(
            Setup(
                config=SemiSyncConfig(
                    sync_every=job.fragments,
                    fragments=job.fragments,
                    num_islands=ISLANDS,
                    outer=OuterConfig(**OUTER),  # type: ignore[arg-type]
                    codec=CodecConfig(wire=wire),
                    guard=guard,
                ),
                steps=1_000_000,
                island=job.island,
                incarnation="first",
                started=0.0,
                run_id="exchange",
                group=group,
                parameters=IslandParameters([self.model], group),
                trace=self.trace,
                drain=DrainFlag(),
                make_transport=lambda merge: GlooTransport(
                    IslandConfig(id=job.island),
                    # Asked for once in 5 s: the other side, whose turn it is, should not feel it.
                    LighthouseConfig(address=job.lighthouse, quorum_interval_s=5.0),
                    TransportConfig(),
                    merge,
                ),
            )
        )
        self._codec = make_codec(wire)
        self.step = 0

    def enter(self) -> None:
        self.step = self.method.join(0)

    def slot(self) -> int:
        slot = self.method.next_slot
        self.step = self.method.after_inner_step(self.step + 1, 1000)
        index = self.method.loop.clock.fragment_of(slot)
        assert self.method.next_slot == slot + 1 and not self.method.loop.flights
        assert self.method.outer.states[index].version == 1 + slot // len(self.method.loop.fragments)
        return self._codec.nbytes(self.method.loop.fragments[index].numel)

    def close(self) -> None:
        self.method.leave("failure")  # at once, without staying for an island that may come back
        self.trace.close()


def stock_diloco(
    model: nn.Module, island: int, lighthouse: str, host: str, store_port: int, rank: int = 0, ranks: int = 1
) -> tuple[Any, Any]:
    """Return one rank's ``Manager`` and ``DiLoCo`` of TorchFT. The island's store must listen at ``store_port``."""
    from torchft.local_sgd import DiLoCo
    from torchft.manager import Manager
    from torchft.process_group import ProcessGroupGloo

    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=ISLANDS,
        use_async_quorum=False,
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        rank=rank,
        world_size=ranks,
        store_addr=host,
        store_port=store_port,
        lighthouse_addr=lighthouse,
        replica_id=f"stock_{island}",
        hostname=host,
        init_sync=False,
    )
    outer = torch.optim.SGD(model.parameters(), **OUTER)
    inner = torch.optim.SGD(model.parameters(), lr=0.0)
    return manager, DiLoCo(manager, [model], inner, outer, sync_every=1)


class Stock(Island):
    """torchft.local_sgd.DiLoCo under a torchft Manager, as its own hook drives it, the quorum beside."""

    def __init__(self, job: Job, clock: Clock) -> None:
        super().__init__(job, clock)
        import torchft  # noqa: F401 - counts as resident

        self._store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.resident = memory("VmRSS")
        self.manager, self._diloco = stock_diloco(
            self.model, job.island, job.lighthouse, "127.0.0.1", self._store.port
        )
        self.bytes = (
            4 * self.numel
        )  # a ring of two sends every element once in each of its two phases, half each

    def enter(self) -> None: ...

    def slot(self) -> int:
        fragment = self._diloco._fragments[0]
        with self.clock.timed("quorum"):
            self.manager.start_quorum()
        fragment.prepare_sync()
        committed = fragment.perform_sync()
        assert committed and self.manager.num_participants() == ISLANDS
        return self.bytes

    def close(self) -> None:
        self.manager.shutdown(wait=False)


def serve(job: Job, orders: Connection) -> None:
    """Be an island: enter, then do as ordered, one order at a time, and answer each."""
    from torchtitan_diloco.util.process import die_with_parent

    die_with_parent()
    torch.set_num_threads(1)
    clock = Clock()
    make = Stock if job.kind == "stock" else Ours
    island = make(job, clock)
    island.enter()
    orders.send(island.numel)
    while (order := orders.recv()) != "end":
        if order == "train":
            island.train()
            clock.spent = {}
            orders.send(None)
        elif order == "slot":
            began, cpu_began = time.perf_counter(), time.process_time()
            sent = island.slot()
            wall, used = time.perf_counter() - began, time.process_time() - cpu_began
            orders.send((wall, used, sent, clock.spent.get("quorum", 0.0)))
        elif order == "forget peak":
            forget_peak()
            orders.send(None)
        elif order == "peak":
            orders.send((memory("VmHWM") - island.resident, island.compiler))
    island.close()
    orders.send(None)


def memory(field: str) -> int:
    """A size of this process from /proc, in bytes: VmRSS (now) or VmHWM (the highest since ``forget_peak``)."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024
    raise LookupError(field)


def forget_peak() -> None:
    """VmHWM starts anew from what is resident now."""
    Path("/proc/self/clear_refs").write_text("5")
