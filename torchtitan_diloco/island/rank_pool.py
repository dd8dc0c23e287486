"""Remote calls from rank 0 to the island's ranks, which run them beside their training threads."""

# ruff: noqa: S301 - only the ranks of one job exchange pickles, as in torch.distributed

import atexit
import copyreg
import io
import itertools
import pickle
import threading
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import as_completed
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import cache, partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from torchtitan_diloco.errors import drop_tracebacks
from torchtitan_diloco.island.group import GATEWAY, Channel
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.sharded import Buffer, Call, Handle, Move, ShardedTensor
from torchtitan_diloco.util import phases
from torchtitan_diloco.util.runtime import end_training, in_background, start_thread

TIMEOUT = timedelta(days=20)  # ranks are idle between slots; the watchdog and torchrun detect a lost rank
REQUESTS, UNUSED, FIRST_FREE_TAG = range(3)
RADIX = 4
"""Of the tree of ranks. If the ranks per node are a power of two, calls to the nodes' gateways pass through no other rank."""

Results = dict[int, Any]
"""By rank."""


class _Reply(NamedTuple):
    """The end of a call: its results or its error, and the gateways' times since their last reply."""

    results: Results
    errors: list[Exception]
    times: phases.Times


class _Callback(NamedTuple):
    """A rank's request to run one of the callbacks on rank 0."""

    number: int
    arguments: tuple[Any, ...]


class CallbackFailed(Exception):
    """A callback has raised an error, which stays on rank 0."""


class RankPool:
    """Runs each call in its own thread, over a dedicated gloo group. Construct it on all ranks of the island.

    Arguments and results are pickled, which is safe within one job. Large values stay on their ranks: a ``Handle`` or
    ``ShardedTensor`` among the arguments, or in a list or dict there, is replaced by the rank's own value.

    Calls to several ranks are pickled once and passed down a tree, and their results come back the same way. A rank's
    threads and messages thus grow with the logarithm of the ranks. They share the interpreter lock with its training.

    The ``gateways`` add the times of their phases to their replies, so rank 0 has those without further messages.
    """

    def __init__(self, gateways: Collection[int] = ()) -> None:
        self.rank, self.size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        self._group: Any = dist.new_group(backend="gloo", timeout=TIMEOUT) if self.size > 1 else None
        self._timed_as = self.rank if self.rank in gateways else None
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
        self._dropping = threading.Lock()
        self._sending = [threading.Lock() for _ in range(self.size)]
        self.itself = self.share(self)
        """As an argument of ``run``, this stands for each rank's pool."""
        self._callers = set() if self.rank == GATEWAY else {GATEWAY, parent(self.rank)}
        self._servers = [
            start_thread("rank-pool", self._serve, caller, on_failure=self._fail) for caller in self._callers
        ]
        if self.size > 1:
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
        for server in self._servers:
            server.join(1.0)

    def _fail(self, error: BaseException) -> None:
        """End rank 0's wait for this rank. This rank's training thread may be in a collective, and cannot do that."""
        end_training(error)
        self._disconnect()

    def _disconnect(self) -> None:
        # A timeout makes gloo close all connections of the group. A wait for a rank that has exited cannot time out.
        children = [rank for rank in range(self.rank + 1, self.size) if parent(rank) == self.rank]
        for peer in (*self._callers, *children):
            with suppress(RuntimeError):
                self.channel(UNUSED).receive(torch.empty(1), peer).wait(timedelta(milliseconds=1))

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
        others = [rank for rank in calls if rank != self.rank]
        body = self._body({rank: calls[rank] for rank in others})
        # Calls to a few ranks take the direct way.
        is_direct = len(others) <= RADIX
        branches = {rank: [rank] for rank in others} if is_direct else branches_of(self.rank, others)
        results = self._spread(self.new_tag(), body, branches, calls.get(self.rank))
        return [results[rank] for rank in calls]

    def run_in_turn(self, calls: Mapping[int, Call], state: Any = None) -> list[Any]:
        """Like ``run``, for calls that return a last step, which the ranks then take one after another.

        Such a step takes ``state``, and returns the state for the next rank and its own result. The ranks pass that on
        themselves, so rank 0 has no more to do than in ``run``. No step follows a rank that has failed.
        """
        turn = (RankPool._take_turn, self.itself, self.new_tag(), tuple(calls), state)
        return self.run({rank: (*turn, *call) for rank, call in calls.items()})

    def run_with_callbacks(self, calls: Mapping[int, Call], *callbacks: Callable[..., Any]) -> None:
        """Like ``run``, but each function also takes ``callbacks``, which run on rank 0 and must not block.

        A callback's error ends the function that has called it. The first error is raised only after all calls have ended.
        """
        errors: list[Exception] = []

        def run_one(rank: int, call: Call) -> None:
            try:
                if rank == self.rank:
                    self._call(*call, *callbacks)
                else:
                    tag = self.new_tag()
                    wrapped = (RankPool._call_with_callbacks, self.itself, tag, len(callbacks), *call)
                    self._request(rank, tag, self._body({rank: wrapped}), [rank], callbacks)
            except Exception as error:  # noqa: BLE001 - raised below
                errors.append(error)

        for future in [in_background(run_one, *each, name="rank-call") for each in calls.items()]:
            future.result()
        try:
            if errors:
                raise errors[0]
        finally:
            errors.clear()  # their tracebacks refer to this list, and to the buffers

    def move(
        self, target: torch.Tensor, source: torch.Tensor, moves: Sequence[Move], phase: phases.Phase | None
    ) -> None:
        """Send raw bytes between the ranks' parts of two uint8 tensors. A tensor that is not sharded is rank 0's."""
        of_rank: dict[int, list[Move]] = {}
        for move in moves:
            for rank in {move.sender, move.receiver}:
                of_rank.setdefault(rank, []).append(move)
        tag = self.new_tag()
        calls = {}
        for rank, own in of_rank.items():
            parts = [
                tensor if rank == self.rank or isinstance(tensor, ShardedTensor) else None
                for tensor in (target, source)
            ]
            own_phase = None if rank == self.rank else phase
            calls[rank] = (RankPool._move_part, self.itself, tag, *parts, tuple(own), own_phase)
        # Rank 0 counts its time in the caller's thread, so that a phase around this call leaves it out.
        with phases.timed(phase) if phase else nullcontext():
            self.run(calls)

    def run_everywhere(self, *call: Any) -> list[Any]:
        return self.run(dict.fromkeys(range(self.size), call))

    def _body(self, calls: Mapping[int, Call]) -> bytes:
        """Pickle calls to other ranks, with the keys whose values those may free."""
        with self._dropping:
            dropped = {rank: _emptied(self._dropped[rank]) for rank in calls}
        return _pickled((calls, dropped))

    def _drop(self, key: int) -> None:
        if key not in self._owned:
            return
        self._owned.remove(key)
        self._values.pop(key, None)
        for dropped in self._dropped[1:]:
            dropped.append(key)

    # ---- passing calls on ------------------------------------------------------------------------------------------

    def _spread(self, tag: int, body: bytes, branches: Mapping[int, list[int]], own: Call | None) -> Results:
        """Run this rank's ``own`` call, while each of ``branches`` has its ranks run their calls from ``body``."""
        jobs = [partial(self._request, child, tag, body, ranks) for child, ranks in branches.items()]
        if own:
            jobs.append(partial(self._call, *own))
        if len(jobs) == 1:
            return jobs[0]()
        futures = [in_background(job, name="rank-call") for job in jobs]
        results: Results = {}
        try:
            for future in as_completed(futures):  # the other ranks may wait forever for one that failed
                results |= future.result()
            return results
        finally:
            futures = future = None  # type: ignore[assignment]  # an error's traceback would form a cycle with them

    def _call(self, function: Callable[..., Any], *arguments: Any) -> Results:
        return {self.rank: function(*_map(self._resolve, list(arguments)))}

    def _take_turn(
        self, tag: int, order: tuple[int, ...], state: Any, function: Callable[..., Any], *arguments: Any
    ) -> Any:
        place = order.index(self.rank)
        passed = []  # stays empty after a failure, which ends the later ranks' waits
        try:
            try:
                last_step = function(*arguments)
            finally:  # the previous rank's message must be taken in any case
                received = self._receive(order[place - 1], tag) if place else [state]
            if not received:
                return None
            state, result = last_step(*received)
            passed.append(state)
            return result
        finally:
            if self.rank != order[-1]:
                self._send(passed, order[place + 1], tag)

    def _call_with_callbacks(
        self, tag: int, count: int, function: Callable[..., Any], *arguments: Any
    ) -> None:
        asking = threading.Lock()

        def call_back(number: int, *values: Any) -> Any:
            with asking:
                self._send(_Callback(number, values), GATEWAY, tag)
                answers = self._receive(GATEWAY, tag)
            if not answers:
                raise CallbackFailed
            return answers[0]

        function(*arguments, *(partial(call_back, number) for number in range(count)))

    def _move_part(
        self,
        tag: int,
        target: torch.Tensor,
        source: torch.Tensor,
        moves: Sequence[Move],
        phase: phases.Phase | None,
    ) -> None:
        channel = self.channel(tag)
        with phases.timed(phase) if phase else nullcontext():
            transfers = []
            for move in moves:
                if move.sender != self.rank:
                    transfers.append(channel.receive(target[move.target], move.sender))
                elif move.receiver != self.rank:
                    transfers.append(channel.send(source[move.source], move.receiver))
            for move in moves:
                if move.sender == move.receiver:
                    target[move.target] = source[move.source]
            for transfer in transfers:
                transfer.wait()

    def _request(
        self,
        child: int,
        tag: int,
        body: bytes,
        ranks: list[int],
        callbacks: Sequence[Callable[..., Any]] = (),
    ) -> Results:
        with self._sending[child]:
            self._send((tag, body, ranks), child, REQUESTS)
        errors = []
        while isinstance(message := self._receive(child, tag), _Callback):
            answers = []
            try:
                answers.append(callbacks[message.number](*message.arguments))
            except Exception as error:  # noqa: BLE001 - raised when the call has ended
                errors.append(drop_tracebacks(error))
            self._send(answers, child, tag)
        phases.collect(message.times)
        results: Results = message.results
        errors = (errors or message.errors)[:1]
        del message
        if errors:
            raise errors.pop()  # in a local variable, the error would form a cycle with its traceback
        return results

    def _serve(self, caller: int) -> None:
        while True:
            try:
                request = self._receive(caller, REQUESTS)
            except RuntimeError:  # the pool is closed, or the caller has exited
                return
            start_thread("rank-call", self._execute, caller, *request, on_failure=self._fail)

    def _execute(self, caller: int, tag: int, body: bytes, ranks: list[int]) -> None:
        try:
            own = None
            if self.rank in ranks:
                calls, dropped = pickle.loads(body)
                ranks.remove(self.rank)
                own = calls[self.rank]
                for key in dropped[self.rank]:
                    self._values.pop(key, None)
            results = self._spread(tag, body, branches_of(self.rank, ranks), own)
            self._send(_Reply(results, [], phases.take(self._timed_as)), caller, tag)
        except Exception as error:  # noqa: BLE001 - raised on rank 0
            if not hasattr(error, "failed_rank"):  # otherwise it only passes through this rank
                error.failed_rank = self.rank  # type: ignore[attr-defined]
                error.add_note(f"on rank {self.rank}: {traceback.format_exc()}")
            with suppress(RuntimeError):  # as in ``_serve``
                self._send(_Reply({}, [_picklable(error)], {}), caller, tag)
            drop_tracebacks(error)  # a future of ``_spread`` may hold it

    def _resolve(self, argument: Any) -> Any:
        if isinstance(argument, ShardedTensor):
            argument = argument.part(self.rank)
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
        for transfer in self.channel(tag).send_bytes(pickle.dumps(message), rank):
            transfer.wait()

    def _receive(self, rank: int, tag: int) -> Any:
        return pickle.loads(self.channel(tag).receive_bytes(rank))


def parent(rank: int) -> int:
    """Return the rank that passes calls on to ``rank``: the one with its lowest nonzero digit in base RADIX cleared."""
    unit = RADIX
    while rank % unit == 0:
        unit *= RADIX
    return rank - rank % unit


def branches_of(root: int, ranks: Iterable[int]) -> dict[int, list[int]]:
    """Group descendants of ``root`` by the child of ``root`` that leads to them."""
    branches: dict[int, list[int]] = {}
    for rank in ranks:
        branches.setdefault(_child_towards(root, rank), []).append(rank)
    return branches


@cache
def _child_towards(root: int, rank: int) -> int:
    return rank if parent(rank) == root else _child_towards(root, parent(rank))


def _emptied(keys: deque[int]) -> list[int]:
    """Take the keys out of a queue to which a finalizer may append at any time."""
    return [keys.popleft() for _ in range(len(keys))]


def _pickled(value: Any) -> bytes:
    """Pickle a value so that each rank loads its own part in the place of a ``ShardedTensor``."""
    stream = io.BytesIO()
    pickler = pickle.Pickler(stream)
    pickler.dispatch_table = copyreg.dispatch_table | {
        ShardedTensor: lambda tensor: (_own_part, (tensor.handle, tensor.part_sizes, tensor.dtype))
    }
    pickler.dump(value)
    return stream.getvalue()


def _own_part(handle: Handle, sizes: Mapping[int, int], dtype: torch.dtype) -> Buffer:
    return Buffer(handle, sizes[dist.get_rank()], dtype)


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
