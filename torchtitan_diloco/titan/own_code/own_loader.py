"""Let islands read different data from the user's own loader, and recognize islands that do not."""

import pickle
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import xxhash
from torchtitan.components.checkpointer import DATALOADER
from torchtitan.config.override import derive

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.lifecycle.drain import outlast_signals
from torchtitan_diloco.titan.api import DataloaderExhaustedError
from torchtitan_diloco.titan.loaders.partition import Reader
from torchtitan_diloco.titan.loaders.upstream import RankData


class FoldedData(RankData):
    """Builds the user's loader as rank ``island * count + n`` of ``islands * count``, for each n that this rank reads.

    Every island has the same ``count`` of parts, whatever its size. Parts that followed each island's own ranks would
    overlap between unequal islands, and could not be resumed on other ranks.
    """

    def __init__(self, count: int, island: int, islands: int) -> None:
        """Raises UserError if the island has no part."""
        if island >= islands:
            raise UserError(
                f"island.id: data.loader_ranks splits the data among islands 0 to {islands - 1}, so island {island} "
                "would repeat their samples; raise semi_sync.num_islands"
            )
        self._count = count
        self._island = island
        self._islands = islands

    def intercept(self, config: Any) -> Any:
        """Return a copy of a loader's config whose ``build`` opens the parts, so that the trainer has no other loader."""
        kind = type(config)

        def build(own: Any, **arguments: Any) -> Any:
            return self._open(lambda **place: kind.build(own, **arguments | place), arguments)

        return derive(config, type(kind.__name__, (kind,), {"__slots__": (), "build": build}))

    def _open(self, build: Callable[..., Any], arguments: dict[str, Any]) -> Any:
        reader = Reader(
            rank=arguments["dp_rank"],
            ranks=arguments["dp_world_size"],
            island=self._island,
            islands=self._islands,
        )
        self._reader = reader
        self._parts = []
        for number in range(reader.rank % self._count, self._count, reader.ranks):
            place = {
                "dp_rank": self._island * self._count + number,
                "dp_world_size": self._islands * self._count,
            }
            loader = build(**place)
            outlast_signals(loader)
            self._parts.append((loader, _PartState(loader, number, self._count, place)))
        return self._parts[0][0] if reader.ranks == self._count else self

    def keep_parts(self, keys: Iterable[str]) -> bool:
        """Return whether the checkpoint that has these flat keys has a position for each part."""
        stored = {key for key in keys if key.startswith(f"{DATALOADER}.")}
        wanted = {f"{DATALOADER}.{name}" for name in ("world_size", *map(_key, range(self._count)))}
        return stored == wanted

    def _workers(self) -> int:
        return int(getattr(self._parts[0][0], "num_workers", 0))


class _PartState:
    """One part's state under a key of its own. A checkpoint keeps one value of a key that several ranks have."""

    def __init__(self, loader: Any, number: int, count: int, place: dict[str, int]) -> None:
        self._loader = loader
        self._key = _key(number)
        self._count = count
        self._place = place
        self.is_restored = False

    def state_dict(self) -> dict[str, Any]:
        state = {"place": self._place, "loader": self._loader.state_dict()}
        return {"world_size": self._count, self._key: pickle.dumps(state)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        state = pickle.loads(state_dict[self._key])  # noqa: S301  (DCP unpickles the same file)
        if isinstance(state, dict) and state.get("place") == self._place:
            self._loader.load_state_dict(state["loader"])
            self.is_restored = True


def _key(number: int) -> str:
    return f"dp_rank_{number}"


def ending_together(
    batches: Iterator[Any], per_step: int, on_any_rank: Callable[[bool], bool]
) -> Iterator[Any]:
    """Yield the batches until a rank has too few for a step. Otherwise the others would wait for that rank in the step."""
    while True:
        drawn = []
        with suppress(DataloaderExhaustedError):
            drawn = list(islice(batches, per_step))
        if on_any_rank(len(drawn) < per_step):
            raise DataloaderExhaustedError
        yield from drawn


def first_digest(batch: Any, seq_len: int) -> str:
    """Return a hash of a batch's first sequence. It is "" if there is no batch, or its format is unknown."""
    with suppress(AttributeError, LookupError, TypeError):
        inputs = batch.as_input_dict() if hasattr(batch, "as_input_dict") else batch[0]
        return xxhash.xxh3_64_hexdigest(repr(inputs["input"].flatten()[:seq_len].tolist()).encode())
    return ""
