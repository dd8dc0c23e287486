"""``Lockstep`` over TorchFT: its Manager for quorums, gloo or NCCL for the sums, and votes so that all or none step.

The Manager alone commits per island: one may step where another has not. So a step is taken only after a vote inside the
group, and ``should_commit``, which follows it, merely spreads the answer over the island's ranks and makes the Lighthouse
name a new quorum after a failure. The Manager's healing (pickles over HTTP) is not used.

Importing this imports torchft.
"""

import logging
import socket
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
import torchft.manager
from torch.distributed.distributed_c10d import AllgatherOptions, AllreduceOptions, BroadcastOptions, ReduceOp
from torchft.coordination import ManagerServer
from torchft.manager import Manager
from torchft.process_group import ManagedProcessGroup, ProcessGroupGloo, create_store_client

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.collectives import Cost, Lockstep, Unproven, first_line
from torchtitan_diloco.exchange.gloo.process_group import authenticate, group_on
from torchtitan_diloco.exchange.gloo.sync_replicas import sync_replica_name
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.util.network import bracketed
from torchtitan_diloco.util.runtime import time
from torchtitan_diloco.util.versions import unknown_torchft_interface

logger = logging.getLogger(__name__)

REACH_S = 10.0  # how long the Lighthouse may take to answer
QUORUM_RETRIES = 40  # a request under way when the Lighthouse dies is lost; the ManagerServer then asks again
CONNECT_S = 20.0  # a member that was there a moment ago connects within seconds, or is gone


def quieten() -> None:
    """Silence TorchFT's per-step lines and dead-peer stack traces; ``cause`` reports the errors."""
    for name in ("torchft", "torchft_quorums", "torchft_commits", "torchft_errors"):
        logging.getLogger(name).setLevel(logging.CRITICAL)


@dataclass(frozen=True, slots=True)
class GroupSpec:
    """The process group of a quorum. ``ranks`` are the global ranks by which TorchFT identifies members."""

    prefix: str
    replica_id: str
    rank: int
    size: int
    quorum: int
    group_rank: int
    group_size: int
    ranks: tuple[int, ...]

    @property
    def islands(self) -> tuple[int, ...]:
        """Ids, in the group's order; the same on all islands, whereas ranks depend on how many an island has."""
        return tuple(rank // self.group_size for rank in self.ranks)


def _connect(group: Any, prefix: str, spec: GroupSpec) -> None:
    """Connect one of TorchFT's groups through the store at ``prefix``, by the steps that both interfaces end in."""
    group.abort(errored=False)
    group._pg = group._create_pg(create_store_client(prefix, group._timeout), spec.rank, spec.size)


class DeferredGroup(ProcessGroupGloo):  # type: ignore[misc]
    """Records the group that the Manager requests, and creates it in ``connect`` once members are known to be compatible.

    Connecting to a member with fewer ranks would block for the whole timeout.

    Every rank has one. The Manager's quorum thread calls ``configure``, or ``reconfigure`` in TorchFT's nightly builds,
    while the training thread waits in ``ask``.

    Args:
        listen: Address on this rank's node to which its counterparts connect.
        device_group: A TorchFT group that all-reduces device tensors. It follows this group's membership.
    """

    def __init__(self, timeout: timedelta, listen: str, device_group: Any = None) -> None:
        super().__init__(timeout=timeout)
        self._listen = listen
        self.wanted: GroupSpec | None = None
        self.connected = False
        self.device_group = device_group
        self._devices_connected = False
        self._prefix = ""
        self._store: dist.Store | None = None
        self._is_proven = False
        self.quorum: Any = None
        """The Manager's latest quorum, for ``reconfigure``."""

    def configure(
        self, store_addr: str, replica_id: str, rank: int, world_size: int, quorum_id: int | None = None,
        group_rank: int | None = None, group_world_size: int | None = None, global_ranks: list[int] | None = None,
    ) -> None:  # fmt: skip
        assert quorum_id is not None and group_rank is not None and group_world_size is not None
        wanted = GroupSpec(
            store_addr, replica_id, rank, world_size, quorum_id, group_rank, group_world_size,
            tuple(global_ranks or ()),
        )  # fmt: skip
        # The prefix contains the store address of the most advanced island, so it can change on its own. Existing
        # connections survive; all islands make new ones through the new store.
        is_same_group = self.wanted is not None and replace(wanted, prefix=self.wanted.prefix) == self.wanted
        if not is_same_group:
            self.hang_up()
        self.wanted = wanted

    def get_reconfigure_handle(self) -> str:
        """Return no handle. TorchFT's own would open a store on all interfaces, and advertise it by host name."""
        return ""

    def reconfigure(self, opts: Any) -> Any:
        """Call ``configure`` as TorchFT 0.2.0 does, so that islands of both versions meet.

        The handles in ``opts`` cannot name the members, because a Lighthouse or an island of 0.2.0 leaves them empty.
        """
        quorum = self.quorum
        islands = [int(replica.partition(":")[0].removeprefix("island_")) for replica in quorum.replica_ids]
        rank, ranks = self._place
        self.configure(
            f"{quorum.store_address}/torchft/{quorum.quorum_id}/{rank}", self._name, quorum.replica_rank,
            len(islands), quorum.quorum_id, rank, ranks, [island * ranks + rank for island in islands],
        )  # fmt: skip
        done: torch.futures.Future[None] = torch.futures.Future()
        done.set_result(None)
        return done

    def set_rank_info(
        self, replica_id: str, group_rank: int, group_world_size: int, global_rank: int | None = None
    ) -> None:
        """Record this rank's place in its island. A Manager that calls ``reconfigure`` calls this first."""
        self._name = replica_id
        self._place = group_rank, group_world_size

    def _create_pg(self, store: dist.Store, rank: int, world_size: int) -> dist.ProcessGroup:
        self._store = store
        self._is_proven = False
        return group_on(self._listen, store, rank, world_size, self._timeout)

    def connect(self) -> None:
        """Create the group. Raises RuntimeError if a member does not connect."""
        wanted = self.wanted
        timeout = self._timeout
        assert wanted is not None
        if self.connected:
            return
        self.set_timeout(timedelta(seconds=min(CONNECT_S, timeout.total_seconds())))
        try:
            # Quorum ids restart with the Lighthouse, and a reused prefix would give gloo the addresses of dead members. An
            # arrival counter makes the prefix unique.
            prefix = f"{wanted.prefix}/{','.join(map(str, wanted.islands))}"
            store = create_store_client(prefix, self._timeout)
            round_ = (store.add("arrived", 1) - 1) // wanted.size
            self._prefix = f"{prefix}/{round_}"
            _connect(self, self._prefix, wanted)
        except Exception as error:
            raise RuntimeError(f"quorum {wanted.quorum}: {first_line(error)}") from error
        finally:
            self.set_timeout(timeout)
        self.connected = True

    def authenticate(self, key: RunKey) -> None:
        """Check the members' proofs, once for each connection. Raises as ``process_group.authenticate`` does."""
        self.require()
        assert self._store is not None
        if not self._is_proven:
            authenticate(self._pg, self._store, key)
            self._is_proven = True

    def connect_devices(self) -> None:
        """Create the device group, if there is one. Raises RuntimeError."""
        wanted = self.wanted
        assert wanted is not None
        if self.device_group is not None and not self._devices_connected and wanted.size > 1:
            _connect(self.device_group, f"{self._prefix}/devices", wanted)
            self._devices_connected = True

    def allreduce(self, tensors: list[torch.Tensor], opts: Any) -> Any:
        if not tensors[0].is_cpu:
            return self.device_group.allreduce(tensors, opts)
        if tensors[0].is_floating_point():  # gradients, not votes
            # The group has the short timeout of ``connect``, but a peer may still be compiling its backward pass.
            opts.timeout = self._timeout
        return super().allreduce(tensors, opts)

    def errored(self) -> Exception | None:
        """Wait for the device group's work, whose errors are asynchronous, and return its error."""
        return self.device_group.errored() if self._devices_connected else None

    def require(self) -> None:
        """Raise RuntimeError unless the group is connected."""
        if not self.connected:
            raise RuntimeError("this rank has disconnected")

    def hang_up(self) -> None:
        self.abort(errored=False)
        if self._devices_connected:
            self.device_group.abort(errored=False)
        self.connected = False
        self._devices_connected = False


class _QuorumRecorder:
    """Wraps the Manager's client, and hands each quorum to the group before the Manager reconfigures that."""

    def __init__(self, client: Any, group: DeferredGroup) -> None:
        self._client = client
        self._group = group

    def _quorum(self, **request: Any) -> Any:
        self._group.quorum = self._client._quorum(**request)
        return self._group.quorum

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def _manager_on(host: str, **arguments: Any) -> Any:
    """Build a Manager whose server listens only on ``host``. TorchFT has no argument for that, and takes all interfaces."""

    def on_host(**options: Any) -> Any:
        address = str(socket.getaddrinfo(host, None)[0][4][0])
        return ManagerServer(**options | {"bind": f"{bracketed(address)}:0"})

    # Only rank 0 builds a server, and a process has one such rank.
    if arguments["rank"] == 0:
        torchft.manager.ManagerServer = on_host
    return Manager(**arguments)


class ManagedLockstep(Lockstep):
    """``Lockstep`` for one rank of one island.

    The training thread makes all calls, except that the backward pass may call ``average``. An error sticks until the
    next ``ask``, so the rest of a failed step does not wait for the network.

    Args:
        store: "host:port" of the island's store (``serve_store``), reachable by peers. Each incarnation needs a new one,
            because the Manager's keys are specific to it.
        host: The address of the ManagerServer on rank 0.
        listen: Address on this rank's node for the all-reduce.
        device_group: A TorchFT group for device tensors. Without one they are averaged in host memory.
    """

    def __init__(
        self, *, rank: int, ranks: int, store: str, host: str, listen: str, island: IslandConfig,
        lighthouse: LighthouseConfig, timeout_s: float, key: RunKey, held: object = None, device_group: Any = None,
    ) -> None:  # fmt: skip
        """``held`` is the store, if this rank serves it. TorchFT's error propagates if the Lighthouse is unreachable."""
        quieten()
        self.patience_s = lighthouse.patience_s
        self.cost = Cost()
        self._held = held
        self._key = key
        self._group = DeferredGroup(timedelta(seconds=timeout_s), listen, device_group)
        self._no_quorum = ""
        address, _, port = store.rpartition(":")
        self._manager: Any = _manager_on(
            host,
            pg=self._group,
            load_state_dict=None,
            state_dict=None,
            min_replica_size=1,
            use_async_quorum=False,
            timeout=timedelta(seconds=timeout_s),
            quorum_timeout=timedelta(seconds=timeout_s),
            quorum_retries=QUORUM_RETRIES,
            connect_timeout=timedelta(seconds=REACH_S),
            rank=rank,
            world_size=ranks,
            store_addr=address.strip("[]"),
            store_port=int(port),
            lighthouse_addr=lighthouse.address,
            replica_id=sync_replica_name(island.id, key),
            hostname=bracketed(host),
            heartbeat_interval=timedelta(seconds=lighthouse.heartbeat_interval_s),
            init_sync=False,
            checkpoint_transport=NoTransport(),
        )
        self._manager._client = _QuorumRecorder(self._manager._client, self._group)
        self._managed = ManagedProcessGroup(self._manager)
        self._closed = False

    def ask(self, step: int) -> bool:
        # This public method is the only way to set the Manager's step.
        self._manager.load_state_dict({"step": step, "batches_committed": 0})
        # Quorum ids restart with the Lighthouse, so an equal one need not be the same quorum: let ``configure`` compare.
        self._manager._quorum_id = -1
        self._no_quorum = ""
        try:
            self._manager.start_quorum(allow_heal=False)
        except Exception as error:  # noqa: BLE001 - time-outs and lost connections have many types
            self._no_quorum = first_line(error)
            logger.debug("no quorum: %s", self._no_quorum)
            # Without this, every later start_quorum raises the old error again (torchft 0.2.0).
            self._manager._quorum_future = None
            return False
        if (
            self._group.wanted is None
        ):  # the Manager only records an error of ``configure`` or ``reconfigure``
            raise UserError(
                unknown_torchft_interface(f"its Manager did not configure the process group ({self.cause})")
            )
        if not self._level:
            # A member was absent, possibly in another group, so the existing connections are unreliable.
            self._group.hang_up()
        return True

    @property
    def _level(self) -> bool:
        """Whether all islands of the quorum are at the same step."""
        assert self._group.wanted is not None
        return bool(self._manager.num_participants() == self._group.wanted.size)

    @property
    def is_new(self) -> bool:
        return not self._group.connected or not self._level

    @property
    def islands(self) -> tuple[int, ...]:
        wanted = self._group.wanted
        assert wanted is not None
        return wanted.islands

    def connect(self) -> None:
        self._group.connect()

    def authenticate(self) -> None:
        try:
            self._group.authenticate(self._key)
        except Unproven:
            raise self._key.refusal("another island") from None

    def connect_devices(self) -> None:
        self._group.connect_devices()

    def gather(self, message: bytes) -> list[bytes]:
        self._group.require()
        size = len(self.islands)
        # An all-gather needs tensors of one size, so the lengths go first.
        lengths = [torch.zeros(1, dtype=torch.int64) for _ in range(size)]
        self._group.allgather([lengths], [torch.tensor([len(message)])], AllgatherOptions()).wait()
        longest = max(int(length) for length in lengths)
        mine = torch.zeros(longest, dtype=torch.uint8)
        mine[: len(message)] = torch.frombuffer(bytearray(message), dtype=torch.uint8)
        texts = [torch.empty_like(mine) for _ in range(size)]
        self._group.allgather([texts], [mine], AllgatherOptions()).wait()
        return [bytes(t[: int(n)].numpy()) for t, n in zip(texts, lengths, strict=True)]

    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        self._group.require()
        options = BroadcastOptions()
        options.rootRank = source
        self._group.broadcast([tensor], options).wait()

    def average(self, tensor: torch.Tensor) -> None:
        size = len(self.islands)
        if size == 1 or self._manager.errored():
            return
        began = time.monotonic()
        options = AllreduceOptions()
        options.reduceOp = ReduceOp.AVG  # the Manager averages; gloo itself can only sum
        reduced = tensor
        if not tensor.is_cpu and self._group.device_group is None:
            reduced = torch.empty_like(tensor, device="cpu", pin_memory=True).copy_(tensor)
        # Waited for on the stream it was issued on, as a managed work must be.
        self._managed.allreduce([reduced], options).wait()
        if reduced is not tensor:
            tensor.copy_(reduced)
        self.cost.seconds += time.monotonic() - began
        self.cost.sent += 2 * (size - 1) * tensor.nbytes // size  # gloo's ring

    def vote(self, ballot: torch.Tensor) -> torch.Tensor:
        self._group.require()
        options = AllreduceOptions()
        options.reduceOp = ReduceOp.MAX
        counted = ballot.clone()
        self._group.allreduce([counted], options).wait()
        return counted

    @property
    def errored(self) -> bool:
        return (self._manager.errored() or self._group.errored()) is not None

    @property
    def cause(self) -> str:
        error = self._manager.errored() or self._group.errored()
        return self._no_quorum or (first_line(error) if error else "")

    def fail(self, reason: str) -> None:
        self._manager.report_error(RuntimeError(reason))
        self._group.hang_up()

    def commit(self) -> bool:
        return bool(self._manager.should_commit())

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._group.hang_up()
            self._manager.shutdown(wait=False)


class NoTransport:
    """No-op checkpoint transport. The Manager's default would listen on all interfaces and unpickle its input."""

    def metadata(self) -> str:
        return ""

    def disallow_checkpoint(self) -> None:
        pass

    def shutdown(self, wait: bool = True) -> None:
        pass
