"""A run of one exchange-only island at a real hub."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness.hub_islands import HubIsland
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport


@contextmanager
def island_at(place: str | Path, number: int = 0, islands: int = 1, **options: Any) -> Iterator[HubIsland]:
    """Yield an island, by default the run's only one, at a hub's URL or at a spool."""
    if isinstance(place, Path):
        spool = TransportConfig(kind="spool", dir=str(place))
        options |= {"transport_config": spool, "transport_class": SpoolTransport}
    island = HubIsland(number, [str(place)], islands=islands, **options)
    try:
        yield island
    finally:
        island.transport.leave("drain")


def state_files(folder: Path) -> dict[Path, bytes]:
    patterns = ("state.json", "journal.jsonl", "parts/*", "results/*")
    return {file: file.read_bytes() for pattern in patterns for file in folder.glob(pattern)}
