"""Remote calls from rank 0 to the island's ranks, which run them beside their training threads."""

# ruff: noqa: S301 - only the ranks of one job exchange pickles, as in torch.distributed

import atexit
import itertools
import pickle
import threading
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import as_completed
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from torchtitan_diloco.island.group import GATEWAY, Channel
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.sharded import Buffer, Call, Handle, ShardedTensor
from torchtitan_diloco.runtime import end_training, in_background, start_thread

TIMEOUT = timedelta(days=20)  # ranks are idle between slots; the watchdog and torchrun detect a lost rank
REQUESTS, UNUSED, FIRST_FREE_TAG = range(3)


class RankPool:
    """Runs each call in its own thread, over a dedicated gloo group. Construct it on all ranks of a multi-rank island.

    Arguments and results are pickled, which is safe within one job. Large values stay on their ranks: a ``Handle`` or
    ``ShardedTensor`` among the arguments, or in a list or dict there, is replaced by the rank's own value.
    """

    def __init__(self) -> None:
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self._group: Any = dist.new_group(backend="gloo", timeout=TIMEOUT)
        self._values: dict[int, Any] = {}
        self._stored = threading.Condition()
        self._keys, self._shared_keys, self._tags = (
            itertools.count(),
            itertools.count(-1, -1),
            itertools.count(),
        )
        self._dropped: list[deque[int]] = [
            deque() for _ in range(self.size)
        ]  # sent with each rank's next call
        self._owned: set[int] = set()  # keys whose values are freed with their handles
        self._sending = [threading.Lock() for _ in range(self.size)]
        self.itself = self.share(self)
        """As an argument of ``run``, this stands for each rank's pool."""
        self._server = start_thread("rank-pool", self._serve, on_failure=self._fail)
        atexit.register(self.close)

    # ---- on all ranks ----------------------------------------------------------------------------------------------

    def share(self, value: Any) -> Handle:
        """Store a value until ``pop``, without communication. All ranks share in the same order, from one thread."""
        handle = Handle(next(self._shared_keys))
        self.put(handle.key, value)
        return handle

    def put(self, key: int, value: Any) -> None:
        with self._stored:
            self._values[key] = value
            self._stored.notify_all()

    def pop(self, key: int) -> Any:
        """Remove and return a value, waiting for it if rank 0 is ahead of this rank."""
        self._resolve(Handle(key))
        return self._values.pop(key)

    def channel(self, tag: int) -> Channel:
        return Channel(self._group, self.rank, tag)

    def barrier(self) -> None:
        self._group.allreduce([torch.zeros(1)]).wait()

    def close(self) -> None:
        """End all waits. A thread that returned from gloo during interpreter shutdown would abort the process."""
        self._disconnect()
        self._server.join(1.0)

    def _fail(self, error: BaseException) -> None:
        """End rank 0's wait for this rank. This rank's training thread may be in a collective, and cannot do that."""
        end_training(error)
        self._disconnect()

    def _disconnect(self) -> None:
        with suppress(RuntimeError):  # a timeout makes gloo close all connections of the group
            self.channel(UNUSED).receive(torch.empty(1), int(self.rank == GATEWAY)).wait(
                timedelta(milliseconds=1)
            )

    # ---- on rank 0, from any thread --------------------------------------------------------------------------------

    def handle(self) -> Handle:
        handle = Handle(next(self._keys))
        self._owned.add(handle.key)
        weakref.finalize(handle, self._drop, handle.key).atexit = False
        return handle

    def detach(self, handle: Handle) -> int:
        """Keep a handle's values until each rank pops its own, and return their key."""
        self._owned.remove(handle.key)
        return handle.key

    def new_tag(self) -> int:
        return FIRST_FREE_TAG + next(self._tags) % (1 << 30)

    def run(self, calls: Mapping[int, Call]) -> list[Any]:
        """Run one call per given rank, concurrently, and return the results in order. Raises the first error."""
        if len(calls) == 1:
            return [self._call(rank, *call) for rank, call in calls.items()]
        futures = [in_background(self._call, rank, *call, name="rank-call") for rank, call in calls.items()]
        try:
            for future in as_completed(futures):
                future.result()  # the other ranks may wait forever for one that failed
            return [future.result() for future in futures]
        finally:
            futures = future = None  # type: ignore[assignment]  # an error's traceback would form a cycle with them

    def run_everywhere(self, *call: Any) -> list[Any]:
        return self.run(dict.fromkeys(range(self.size), call))

    def _drop(self, key: int) -> None:
        if key not in self._owned:
            return
        self._owned.remove(key)
        self._values.pop(key, None)
        for dropped in self._dropped[1:]:
            dropped.append(key)

    def _call(self, rank: int, function: Callable[..., Any], *arguments: Any) -> Any:
        parts = _map(lambda a: a.part(rank) if isinstance(a, ShardedTensor) else a, list(arguments))
        if rank == self.rank:
            return function(*_map(self._resolve, parts))
        tag, dropped = self.new_tag(), self._dropped[rank]
        with self._sending[rank]:
            keys = [dropped.popleft() for _ in range(len(dropped))]
            self._send((tag, keys, pickle.dumps((function, parts))), rank, REQUESTS)
        result, errors = self._receive(rank, tag)
        if errors:
            raise errors.pop()  # in a local variable, the error would form a cycle with its traceback
        return result

    # ---- serving ---------------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        while self.rank != GATEWAY:
            try:
                tag, dropped, call = self._receive(GATEWAY, REQUESTS)
            except RuntimeError:  # the pool is closed, or rank 0 has exited
                return
            for key in dropped:
                self._values.pop(key, None)
            start_thread("rank-call", self._execute, tag, call, on_failure=self._fail)

    def _execute(self, tag: int, call: bytes) -> None:
        try:
            function, arguments = pickle.loads(call)
            self._send((function(*_map(self._resolve, arguments)), []), GATEWAY, tag)
        except Exception as error:  # noqa: BLE001 - raised on rank 0
            error.add_note(f"on rank {self.rank}: {traceback.format_exc()}")
            with suppress(RuntimeError):  # as in ``_serve``
                self._send((None, [_picklable(error)]), GATEWAY, tag)

    def _resolve(self, argument: Any) -> Any:
        with self._stored:
            if isinstance(argument, Handle):
                self._stored.wait_for(lambda: argument.key in self._values)
                return self._values[argument.key]
            if not isinstance(argument, Buffer):
                return argument
            if (key := argument.handle.key) not in self._values:
                self._values[key] = buffer_pool.empty(argument.nbytes, torch.uint8)
            stored = self._values[key]
            return stored if argument.dtype == stored.dtype else stored.view(argument.dtype)

    def _send(self, message: Any, rank: int, tag: int) -> None:
        body, channel = (
            torch.frombuffer(bytearray(pickle.dumps(message)), dtype=torch.uint8),
            self.channel(tag),
        )
        for work in [channel.send(torch.tensor([len(body)]), rank), channel.send(body, rank)]:
            work.wait()

    def _receive(self, rank: int, tag: int) -> Any:
        length, channel = torch.empty(1, dtype=torch.int64), self.channel(tag)
        channel.receive(length, rank).wait()
        body = torch.empty(int(length), dtype=torch.uint8)
        channel.receive(body, rank).wait()
        return pickle.loads(body.numpy().data)


def _map(convert: Callable[[Any], Any], value: Any) -> Any:
    """Convert the leaves of nested lists and dicts."""
    if isinstance(value, dict):
        return {name: _map(convert, item) for name, item in value.items()}
    return [_map(convert, item) for item in value] if isinstance(value, list) else convert(value)


def _picklable(error: Exception) -> Exception:
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:  # noqa: BLE001 - rank 0 must get a reply
        return RuntimeError("\n".join([repr(error), *error.__notes__]))
    return error
