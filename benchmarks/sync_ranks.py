"""Two islands of forked ranks and their Lighthouse or hub, for ``sync_phases`` and ``sync_link``.

The ranks hold a Llama-like model, sharded as by FSDP. In place of an inner step they add noise, which is not timed.
"""

import gc
import os
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from importlib import import_module
from multiprocessing import get_context
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, full

from benchmarks.forked_island import on_ranks
from benchmarks.sync_sides import ISLANDS, STEP, Shape, stock_diloco
from harness.emulated_wan import DEVICE, Wan, enter_namespace
from harness.ports import free_port
from torchtitan_diloco.config.parsing.toml_text import flatten
from torchtitan_diloco.config.schema.diloco import (
    CodecConfig,
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.exchange import find_transport, make_transport
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters, local_part
from torchtitan_diloco.semi_sync import Setup, make_method
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.util import phases

STOCK = "torchft"
KINDS = {"lighthouse": "gloo", "hub": "hub", "spool": "spool"}
RUN = "run"
PATIENT_S = 120.0  # so that a busy machine evicts nobody
STREAMS = 8

Event = dict[str, Any]
_servers: list[Any] = []  # they serve until their process ends


@dataclass(frozen=True, kw_only=True)
class Arm:
    """One run. ``path`` is a key of ``KINDS``, or ``STOCK``.

    ``ranks`` and ``gateways`` are by island. An island of no ranks is left out.
    With several fragments, each is applied one step after its send, on top of that step, as a large model's defaults have it.
    With ``cpu_time``, the phases in the events count the CPU time of their process.
    """

    path: str
    millions: int
    ranks: tuple[int, int]
    gateways: tuple[int, int]
    fragments: int
    slots: int
    wire: str = "int4"
    cpu_time: bool = False

    @property
    def islands(self) -> int:
        return sum(ranks > 0 for ranks in self.ranks)

    @property
    def shape(self) -> Shape:
        """A model with 16 layers and about ``millions`` million parameters."""
        dim = round((self.millions * 1e6 / 224) ** 0.5 / 16) * 16
        return Shape(dim=dim, hidden=3 * dim, layers=16, vocabulary=8 * dim)


@dataclass(frozen=True)
class RankTimes:
    """A rank's wall and CPU seconds in each slot. Rank 0 also has the slots' ``round`` events, and the fragments' sizes."""

    wall_s: list[float]
    cpu_s: list[float]
    rounds: list[Event]
    sizes: list[int]


@dataclass(frozen=True)
class _Place:
    """Where the processes meet. The first host also has the server, and each island has a port for its ranks."""

    folder: Path
    hosts: tuple[str, ...]
    namespaces: tuple[str, ...]
    server_port: int
    ports: tuple[int, ...]
    all_ranks: Barrier

    @property
    def url(self) -> str:
        return f"http://{self.hosts[0]}:{self.server_port}"


def run(arm: Arm, wan: Wan | None = None) -> list[list[RankTimes]]:
    """Return the times by island and rank. The islands are the sites of ``wan``, or else on loopback."""
    os.environ.setdefault("RUST_LOG", "error")  # TorchFT reports every quorum
    # Import once, before the fork.
    for module in ("numba", "torch._dynamo", "torchft.local_sgd"):
        import_module(module)
    for kind in KINDS.values():
        find_transport(kind)
    sites = range(ISLANDS)
    with tempfile.TemporaryDirectory() as folder:
        place = _Place(
            folder=Path(folder),
            hosts=tuple(wan.address(site) if wan else "127.0.0.1" for site in sites),
            namespaces=tuple(wan.namespace(site) for site in sites) if wan else (),
            server_port=free_port(),
            ports=tuple(free_port() for _ in sites),
            all_ranks=get_context("fork").Barrier(sum(arm.ranks)),
        )
        roles: list[Callable[[], Any]] = [partial(_serve, arm, place)]
        roles += [
            partial(_train, arm, place, site, rank) for site in sites for rank in range(arm.ranks[site])
        ]
        _, *results = on_ranks(len(roles), lambda: roles[int(os.environ["RANK"])]())
    times = [RankTimes(**result) for result in results]
    return [times[: arm.ranks[0]], times[arm.ranks[0] :]]


def _serve(arm: Arm, place: _Place) -> None:
    if place.namespaces:
        enter_namespace(place.namespaces[0])
    if arm.path in ("hub", "spool"):
        spools = [place.folder / "spool"] if arm.path == "spool" else []
        hub = HubServer(
            place.hosts[0], place.server_port, RUN, Timeouts(PATIENT_S), log_size=0.0, spools=spools
        )
        _servers.append(hub.in_thread())
    else:
        from torchft.coordination import LighthouseServer  # not before RUST_LOG is set

        bind = f"{place.hosts[0]}:{place.server_port}"
        timeout_ms = round(1000 * PATIENT_S)
        _servers.append(LighthouseServer(bind, 1, join_timeout_ms=1000, heartbeat_timeout_ms=timeout_ms))


def _train(arm: Arm, place: _Place, island: int, rank: int) -> dict[str, Any]:
    if place.namespaces:
        enter_namespace(place.namespaces[island])
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(arm.ranks[island]), MASTER_PORT=str(place.ports[island]))
    if arm.cpu_time:
        # Gloo's thread spins while a sender is preempted, which only happens with fewer cores than ranks. Under this
        # policy, a thread that wakes up preempts none.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    dist.init_process_group("gloo")
    model = _sharded_model(arm.shape)
    shards = [local_part(parameter) for parameter in model.parameters()]
    torch.manual_seed(1000 * island + rank)
    noise = torch.randn(max(shard.numel() for shard in shards)).mul_(STEP)
    times = RankTimes([], [], [], [])
    sync = _stock(place, island, model) if arm.path == STOCK else _ours(arm, place, island, model, times)
    gc.collect()
    gc.disable()  # as in TorchTitan
    for _ in range(arm.slots):
        for shard in shards:
            shard.add_(noise[: shard.numel()].view_as(shard))
        place.all_ranks.wait()  # so that no slot's time includes another rank's noise
        began = time.perf_counter()
        cpu_began = time.process_time()
        sync()
        times.cpu_s.append(time.process_time() - cpu_began)
        times.wall_s.append(time.perf_counter() - began)
    return asdict(times)


def _sharded_model(shape: Shape) -> nn.Module:
    with torch.device("meta"):
        model = shape.model()
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            values = full(parameter.shape, 0.02, device_mesh=mesh, placements=[Shard(0)])
            module.register_parameter(name, nn.Parameter(values))
    return model


def _ours(arm: Arm, place: _Place, island: int, model: nn.Module, times: RankTimes) -> Callable[[], None]:
    """Join the run, and return a function that takes the island through one slot."""
    overlap = int(arm.fragments > 1)
    config = SemiSyncConfig(
        num_islands=arm.islands,
        sync_every=(1 + overlap) * arm.fragments,
        fragments=arm.fragments,
        overlap=overlap,
        apply="rebase" if overlap else "overwrite",
        codec=CodecConfig(wire=arm.wire),
    )
    link = TransportConfig(
        kind=KINDS[arm.path], urls=[place.url], dir=str(place.folder / "spool"), streams=STREAMS
    )
    own = IslandConfig(id=island, advertise=place.hosts[island])
    lighthouse = LighthouseConfig(address=place.url, heartbeat_timeout_s=PATIENT_S, quorum_interval_s=5.0)
    with mock.patch.dict(os.environ, MASTER_ADDR=""):  # the ranks' heartbeats would only add load
        group = IslandGroup()
    trace = Trace(place.folder / f"island-{island}" if group.is_gateway else None, island, "first")
    trace.observers.append(lambda event: times.rounds.append(event) if event["event"] == "round" else None)
    steps = 1000 * config.sync_every
    setup = Setup(
        config=config,
        steps=steps,
        island=island,
        incarnation="first",
        started=time.time(),
        run_id=RUN,
        group=group,
        parameters=IslandParameters([model], group),
        trace=trace,
        drain=DrainFlag(),
        make_transport=partial(make_transport, own, lighthouse, link),
        settings=dict(flatten(asdict(config), "semi_sync.")) | {"training.steps": steps},
        gateways=arm.gateways[island],
        background=True,
    )
    method: Any = make_method(setup)
    times.sizes.extend(fragment.numel for fragment in method.loop.fragments)
    step = method.join(0)
    if arm.cpu_time:
        phases.clock = time.process_time
    has_result = threading.Event()
    distribute = setup.parameters.distribute

    def distribute_and_tell(*arguments: Any) -> Any:
        shards = distribute(*arguments)
        has_result.set()
        return shards

    mock.patch.object(setup.parameters, "distribute", distribute_and_tell).start()

    def sync() -> None:
        nonlocal step
        slot = method.next_slot
        has_result.clear()
        while method.next_slot == slot:
            step = method.after_inner_step(step + 1, 1000)
        if method.loop.flights:
            # An island would train meanwhile. The ranks' polls for a late result would count for every phase.
            has_result.wait(PATIENT_S)
            step = method.after_inner_step(step + 1, 1000)
        assert not method.loop.flights

    return sync


def _stock(place: _Place, island: int, model: nn.Module) -> Callable[[], None]:
    """Like ``_ours``, for TorchFT. Each rank all-reduces its own shards with its counterpart."""
    if place.namespaces:
        os.environ["GLOO_SOCKET_IFNAME"] = DEVICE
    ranks = dist.get_rank(), dist.get_world_size()
    manager, diloco = stock_diloco(model, island, place.url, place.hosts[island], place.ports[island], *ranks)
    (fragment,) = diloco._fragments

    def sync() -> None:
        manager.start_quorum()
        fragment.prepare_sync()
        committed = fragment.perform_sync()
        assert committed and manager.num_participants() == ISLANDS

    return sync
