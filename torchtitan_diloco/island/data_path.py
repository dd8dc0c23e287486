"""Carry fragments between the model and the outer loop, on the training thread or behind it."""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from weakref import WeakValueDictionary, proxy

import torch
from torch.utils.weak import WeakIdKeyDictionary

from torchtitan_diloco.island.group import GATEWAY
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.island.rank_pool import RankPool
from torchtitan_diloco.island.staging import Shards, Staged
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.tiles import Concatenated, Flat, whole
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.sharded import Extent, Handle, ShardedTensor
from torchtitan_diloco.outer.state import OuterStep, OuterStepResult
from torchtitan_diloco.util import phases
from torchtitan_diloco.util.runtime import in_background

Gather = Callable[[], Concatenated]
"""Returns a captured fragment's flat values. Rank 0 calls it exactly once, at once or in a job."""
Source = Shards | Callable[[], Staged]
"""A rank's shards, which stay as they are, or a function that hands over shards which the data path may overwrite."""


class DataPath:
    """The blocking data path, for slots that block training anyway, and for transports that must stay on one thread.

    All ranks call ``capture``, ``gather``, ``expect``, ``upload``, ``fetch`` and ``load`` together, on the training thread.
    The other methods and all flat tensors belong to rank 0. ``tensors`` selects an optimizer moment instead of the
    parameters.
    """

    def __init__(self, parameters: IslandParameters) -> None:
        self.parameters = parameters
        self._gateways = [GATEWAY]

    def take_phase_times(self) -> dict[phases.Phase, list[float]]:
        """Return each gateway's seconds in each phase since the last call."""
        return phases.by_gateway(phases.take(GATEWAY), self._gateways)

    def gateway_numel(self, fragment: Fragment) -> int:
        """Return how many of a fragment's flat values this rank holds. Any rank may call this."""
        return fragment.numel if self.parameters.group.is_gateway else 0

    def capture(self, fragment: Fragment, tensors: IslandParameters | None = None) -> Gather:
        """Capture a fragment's current values."""
        values = (tensors or self.parameters).present(fragment)
        return lambda: values or Concatenated(())

    def gather(self, fragment: Fragment, shards: Source) -> Gather:
        """Like ``capture``, for values that each rank has in host memory."""
        if self.parameters.group.size == 1:
            return partial(_in_place, fragment, shards)
        flat = buffer_pool.empty(self.gateway_numel(fragment))
        self.parameters.gather(fragment, _computed(shards), flat)
        return partial(Flat, flat)

    def submit(self, job: Callable[[], None]) -> Future[None]:
        """Run a job after the earlier ones."""
        job()
        return completed()

    def flush(self) -> None:
        """Wait for all jobs, and raise the error of any that failed."""

    def prefetch(self, fragment: Fragment, flat: torch.Tensor, wait: bool = False) -> None:
        """Start to distribute values that the ranks will probably fetch or load. Callable from any thread."""

    def prefetching(self, fragment: Fragment, outer_step: OuterStep) -> OuterStep:
        """Return an outer step that also starts to distribute its result, before that is due."""
        return outer_step

    def reserve(self, flats: Mapping[int, torch.Tensor]) -> dict[int, int]:
        """Return the keys of those ``flats``, by fragment, that the ranks have received already. It does not block."""
        return {}

    def expect(self, keys: Mapping[int, int]) -> None:
        """Let each fragment's next ``fetch`` or ``load`` take what was reserved, without a collective."""

    def upload(self, fragment: Fragment, *others: Shards) -> None:
        """Start to copy ``others`` to the device, and the fragment's result if this rank has it. It does not block."""

    def fetch(self, fragment: Fragment, flat: torch.Tensor | None) -> Shards:
        """Return this rank's shards of ``flat``, which must not be modified."""
        return self.parameters.distribute(fragment, flat)

    def load(
        self,
        fragment: Fragment,
        flat: torch.Tensor | None,
        alpha: float = 0.0,
        tensors: IslandParameters | None = None,
    ) -> None:
        """Set a fragment to ``alpha * local + (1 - alpha) * flat``."""
        (tensors or self.parameters).scatter(fragment, flat, alpha)


class BackgroundDataPath(DataPath):
    """The training thread only starts the copies of its own shards to and from host memory. The rank pool moves them.

    With ``parts``, each fragment's flat tensors are sharded over those ranges. Otherwise rank 0 holds them.
    """

    def __init__(
        self,
        parameters: IslandParameters,
        fragments: Sequence[Fragment],
        pool: RankPool,
        parts: Sequence[tuple[Extent, ...]] = (),
    ) -> None:
        super().__init__(parameters)
        self._fragments = fragments
        self._pool = pool
        self._parts = parts or [()] * len(fragments)
        self._gateways = sorted({GATEWAY, *(part.rank for each in parts for part in each)})
        self._shared = pool.share(proxy(self))  # a cycle would keep the model after the island has left
        self._last_job = completed()
        self._prefetched = WeakIdKeyDictionary()  # type: ignore[no-untyped-call]  # flat tensor -> Future[Handle]
        self._expected: dict[int, int] = {}
        self._received: WeakValueDictionary[int, Shards] = WeakValueDictionary()  # the latest, by fragment

    def gateway_numel(self, fragment: Fragment) -> int:
        if parts := self._parts[fragment.index]:
            return sum(part.stop - part.start for part in parts if part.rank == self._pool.rank)
        return super().gateway_numel(fragment)

    def capture(self, fragment: Fragment, tensors: IslandParameters | None = None) -> Gather:
        shards = (tensors or self.parameters).stage(fragment, only_sent=True)
        return self.gather(fragment, lambda: shards)

    def gather(self, fragment: Fragment, shards: Source) -> Gather:
        if self._pool.size == 1:
            return super().gather(fragment, shards)
        return partial(self._gather, fragment, self._pool.share(shards).key)

    def submit(self, job: Callable[[], None]) -> Future[None]:
        def send(previous: Future[None]) -> None:
            previous.result()
            job()

        self._last_job = in_background(send, self._last_job)
        return self._last_job

    def flush(self) -> None:
        self._last_job.result()

    def prefetch(self, fragment: Fragment, flat: torch.Tensor, wait: bool = False) -> None:
        future = self._prefetched[flat] = in_background(self._distribute, fragment, flat)
        if wait:
            future.result()

    def prefetching(self, fragment: Fragment, outer_step: OuterStep) -> OuterStep:
        def step_and_prefetch(merged: Merged) -> OuterStepResult:
            result = outer_step(merged)
            for values in (result.anchor, *merged.moments.values()):
                self.prefetch(fragment, values)
            return result

        return step_and_prefetch

    def reserve(self, flats: Mapping[int, torch.Tensor]) -> dict[int, int]:
        return {
            index: self._pool.detach(self._prefetched.pop(flat).result())
            for index, flat in flats.items()
            if flat in self._prefetched and self._prefetched[flat].done()
        }

    def expect(self, keys: Mapping[int, int]) -> None:
        self._expected = dict(keys)

    def upload(self, fragment: Fragment, *others: Shards) -> None:
        result = self._received.get(fragment.index)
        self.parameters.upload(*others, *([] if result is None else [result]))

    def fetch(self, fragment: Fragment, flat: torch.Tensor | None) -> Shards:
        key = self._expected.pop(fragment.index, None)
        shards: Shards = self._pool.pop(self._share_key(fragment, flat) if key is None else key)
        self._received.pop(fragment.index, None)
        return shards

    def _share_key(self, fragment: Fragment, flat: torch.Tensor | None) -> int:
        """Wait until the ranks have their shards of ``flat``, and return the key under which they do."""
        group = self.parameters.group
        key = None
        if group.is_gateway:
            assert flat is not None
            future = self._prefetched.pop(flat, None)
            key = self._pool.detach(future.result() if future else self._distribute(fragment, flat))
        return int(group.broadcast(key))

    def load(
        self,
        fragment: Fragment,
        flat: torch.Tensor | None,
        alpha: float = 0.0,
        tensors: IslandParameters | None = None,
    ) -> None:
        (tensors or self.parameters).load(fragment, self.fetch(fragment, flat), alpha)

    def _gather(self, fragment: Fragment, key: int) -> Concatenated:
        parts = self._parts[fragment.index]
        flat = ShardedTensor.floats(self._pool, parts) if parts else buffer_pool.empty(fragment.numel)
        self._transfer(BackgroundDataPath._gather_on_rank, fragment, flat, key)
        return Flat(flat)

    def _distribute(self, fragment: Fragment, flat: torch.Tensor) -> Handle:
        handle = self._pool.handle()
        self._transfer(BackgroundDataPath._distribute_on_rank, fragment, flat, handle.key)
        return handle

    def _transfer(
        self, method: Callable[..., None], fragment: Fragment, flat: torch.Tensor, key: int
    ) -> None:
        call = (method, self._shared, fragment.index, key, self._pool.new_tag())
        gateways = {part.rank for part in self._parts[fragment.index]} or {self._pool.rank}
        calls = dict.fromkeys(range(self._pool.size), (*call, None)) | dict.fromkeys(gateways, (*call, flat))
        self._pool.run(calls)

    def _gather_on_rank(self, index: int, key: int, tag: int, part: torch.Tensor | None) -> None:
        shards = _computed(self._pool.pop(key))
        channel = self._pool.channel(tag)
        self.parameters.gather(self._fragments[index], shards, part, self._parts[index], channel)

    def _distribute_on_rank(self, index: int, key: int, tag: int, part: torch.Tensor | None) -> None:
        channel = self._pool.channel(tag)
        shards = self.parameters.distribute(self._fragments[index], part, self._parts[index], channel)
        self._received[index] = shards
        self._pool.put(key, shards)


def _computed(source: Source) -> Shards:
    return source() if callable(source) else source


def _in_place(fragment: Fragment, source: Source) -> Concatenated:
    """Return a lone rank's shards as the fragment's flat values, without a copy."""
    if callable(source):
        return Flat(source().flat())
    return Concatenated([source[piece].reshape(-1) for piece in fragment.pieces if piece.numel])


def completed() -> Future[None]:
    future: Future[None] = Future()
    future.set_result(None)
    return future


def gathered(gather: Gather) -> torch.Tensor:
    """Return captured values as a flat tensor of their own."""
    values = gather()
    return whole(values) if values.spare is None else values.spare
