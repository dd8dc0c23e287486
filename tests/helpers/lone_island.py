"""A run of one exchange-only island at a real hub."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness.hub_islands import HubIsland
from harness.threaded_run import serving
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport


@contextmanager
def island_at(place: str | Path, **options: Any) -> Iterator[HubIsland]:
    """Yield the only island of a run at a hub's URL or at a spool."""
    if isinstance(place, Path):
        spool = TransportConfig(kind="spool", dir=str(place))
        options |= {"transport_config": spool, "transport_class": SpoolTransport}
    island = HubIsland(0, [str(place)], islands=1, **options)
    try:
        yield island
    finally:
        island.transport.leave("drain")


def store_run(folder: Path) -> dict[Path, bytes]:
    """Leave a hub's state after two slots in ``folder``, and return its ``state_files``."""
    with serving(folder) as hub, island_at(hub.url) as island:
        island.join()
        island.run(2)
    return state_files(folder)


def state_files(folder: Path) -> dict[Path, bytes]:
    patterns = ("state.json", "journal.jsonl", "parts/*", "results/*")
    return {file: file.read_bytes() for pattern in patterns for file in folder.glob(pattern)}
