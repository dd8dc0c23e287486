"""Move a rank's shards between the model and pinned host memory, beside the training stream.

    send:   model --copy--> device buffer --download--> host
    apply:  host --upload--> device buffer --arithmetic--> model

The training stream does only the work on the device. The transfers run on a side stream, and the host does not wait for
the training stream. A rank without device buffers transfers straight from and to the model, and training waits for that.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from torchtitan_diloco.island import pinned
from torchtitan_diloco.outer.fragments import Piece
from torchtitan_diloco.util.phases import timed

Shards = Mapping[Piece, torch.Tensor]
"""One rank's values of a fragment. They are in host memory, unless ``Staging.reading`` has yielded them."""
Shapes = Mapping[Piece, torch.Size]


class Staged(Mapping[Piece, torch.Tensor]):
    """Shards that lie one after another in a float32 host tensor. Reading one waits for their download, on any thread.

    Attributes:
        await_download: Does that waiting.
    """

    def __init__(self, flat: torch.Tensor, shapes: Shapes) -> None:
        self.buffer = flat
        self.shapes = shapes
        self.await_download: Callable[[], None] | None = None
        self._views = self.views_of(flat)

    def views_of(self, flat: torch.Tensor) -> dict[Piece, torch.Tensor]:
        """Split the beginning of a 1-D tensor as this object splits its own."""
        sizes = [shape.numel() for shape in self.shapes.values()]
        parts = flat[: sum(sizes)].split(sizes)
        return {piece: part.view(self.shapes[piece]) for piece, part in zip(self.shapes, parts, strict=True)}

    def flat(self) -> torch.Tensor:
        """Wait for the values, and return them all."""
        if wait := self.await_download:
            wait()
            self.await_download = None
        return self.buffer

    def __getitem__(self, piece: Piece) -> torch.Tensor:
        self.flat()
        return self._views[piece]

    def __iter__(self) -> Iterator[Piece]:
        return iter(self.shapes)

    def __len__(self) -> int:
        return len(self.shapes)


@dataclass(slots=True, eq=False)
class DeviceBuffer:
    """Room for one fragment on the device.

    Attributes:
        used: The event after its latest use, on either stream.
        content: The host's values of which it is a copy. The reference also keeps their memory during the transfer.
        transferred: The event after that transfer.
    """

    values: torch.Tensor
    used: Any
    content: Staged | None = None
    transferred: Any = None

    def clear(self) -> None:
        if self.content is not None:
            self.transferred.synchronize()  # the host memory may be reused from here on
        self.content = None


class Staging:
    """A rank's transfers. Only the training thread starts them.

    On a CPU they are plain copies. ``staged`` is False if tensors can be copied directly to their destination.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.staged = device.type != "cpu"
        self._module = torch.get_device_module(device.type)
        self._stream = self._module.Stream() if self.staged else None
        self._buffers: list[DeviceBuffer] = []  # the least recently used first

    def add_buffers(self, count: int, numel: int) -> None:
        """Allocate device buffers. They last as long as this object, so they do not fragment the device's memory."""
        for _ in range(count):
            values = torch.empty(numel, dtype=torch.float32, device=self.device)
            self._buffers.append(DeviceBuffer(values, used=self._record()))

    def allocate(self, shapes: Shapes) -> Staged:
        """Return uninitialized host memory for shards. Any thread may call this."""
        return Staged(pinned.empty(sum(shape.numel() for shape in shapes.values()), self.device), shapes)

    def download(self, staged: Staged, sources: Iterator[torch.Tensor]) -> None:
        """Fill ``staged`` with the present values of one tensor per shard. Later training does not change them."""
        buffer = self._take(staged, keep=())
        if buffer is None:
            _copy(staged, sources)
            if self.staged:
                self._record().synchronize()
            return
        # The buffer's earlier uses were on this stream, or transfers that ``_take`` has waited for.
        _copy(staged.views_of(buffer.values), sources)
        buffer.used = self._record()
        self._transfer(buffer, staged.buffer, buffer.values[: staged.buffer.numel()])
        staged.await_download = partial(_await, buffer.transferred, self.device)

    def upload(self, *sources: Shards) -> None:
        """Start to copy shards to the device ahead of ``reading``, as far as that needs no wait for an earlier transfer."""
        busy = [
            each.content
            for each in self._buffers
            if each.content is not None and not each.transferred.query()
        ]
        for source in sources:
            self._buffer_with(source, keep=(*sources, *busy))

    @contextmanager
    def reading(self, *sources: Shards) -> Iterator[list[Shards]]:
        """Yield shards for work on the training stream: on the device if a buffer is free, and else as they are.

        The host memory may be reused on exit.
        """
        buffers = [self._buffer_with(source, keep=sources) for source in sources]
        readable = list(sources)
        for number, buffer in enumerate(buffers):
            if buffer and buffer.content is not None:
                self._module.current_stream().wait_event(buffer.used)
                readable[number] = buffer.content.views_of(buffer.values)
        yield readable
        if not self.staged:
            return
        done = self._record()
        for buffer in filter(None, buffers):
            buffer.used = done
            buffer.clear()
        if not all(buffers):  # the training stream itself reads host memory
            done.synchronize()

    def _buffer_with(self, source: Shards, keep: Sequence[Shards]) -> DeviceBuffer | None:
        """Return the buffer that has these shards, or to which their upload has now begun. None if none is free."""
        buffer = next((each for each in self._buffers if each.content is source), None)
        if buffer is None and isinstance(source, Staged) and (buffer := self._take(source, keep)):
            self._transfer(buffer, buffer.values[: source.buffer.numel()], source.flat())
        return buffer

    def _take(self, content: Staged, keep: Sequence[Shards]) -> DeviceBuffer | None:
        """Give ``content`` an empty buffer, or else the oldest that holds none of the shards to ``keep``."""
        fitting = (each for each in self._buffers if content.buffer.numel() <= len(each.values))
        free = [each for each in fitting if not any(each.content is kept for kept in keep)]
        if not free:
            return None
        buffer = min(free, key=lambda each: each.content is not None)
        buffer.clear()
        buffer.content = content
        self._buffers.remove(buffer)
        self._buffers.append(buffer)
        return buffer

    def _transfer(self, buffer: DeviceBuffer, target: torch.Tensor, source: torch.Tensor) -> None:
        with self._module.stream(self._stream):
            self._module.current_stream().wait_event(buffer.used)
            target.copy_(source, non_blocking=True)
            buffer.used = buffer.transferred = self._record()

    def _record(self) -> Any:
        """Return an event after the work of the current stream. A thread that waits for it leaves its core to others."""
        event = self._module.Event(blocking=True)
        event.record(self._module.current_stream())
        return event


@timed("download")
def _await(event: Any, device: torch.device) -> None:
    with torch.accelerator.device_index(device.index):  # a new thread would create a context on device 0
        event.synchronize()


def _copy(targets: Shards, sources: Iterator[torch.Tensor]) -> None:
    for target, source in zip(targets.values(), sources, strict=True):
        target.view_as(source).copy_(source, non_blocking=True)


def local_shard(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor
