"""A required feature of a later release, and exchange-only islands whose run uses it."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from harness import hub_islands
from harness.hub_islands import HubIsland
from harness.threaded_run import serving
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport
from torchtitan_diloco.outer.features import FEATURES, Feature


def example_feature() -> Any:
    """Register the feature "example" of release 0.5.0 in this process."""
    return mock.patch.dict(FEATURES, example=Feature("0.5.0", lambda settings: "example" in settings))


@contextmanager
def island_at(place: str | Path, uses_feature: bool = True, **options: Any) -> Iterator[HubIsland]:
    """Yield the only island of a run at a hub's URL or at a spool."""
    settings_of, more = hub_islands.settings_of, {"example": True} if uses_feature else {}
    if isinstance(place, Path):
        spool = TransportConfig(kind="spool", dir=str(place))
        options |= {"transport_config": spool, "transport_class": SpoolTransport}
    island = HubIsland(0, [str(place)], islands=1, **options)
    try:
        with mock.patch.object(hub_islands, "settings_of", lambda *given: settings_of(*given) | more):
            yield island
    finally:
        island.transport.leave("drain")


def store_run(folder: Path, uses_feature: bool = True) -> dict[Path, bytes]:
    """Leave a hub's state after two slots in ``folder``, and return its ``state_files``."""
    with serving(folder) as hub, island_at(hub.url, uses_feature) as island:
        island.join()
        island.run(2)
    return state_files(folder)


def state_files(folder: Path) -> dict[Path, bytes]:
    patterns = ("state.json", "journal.jsonl", "parts/*", "results/*")
    return {file: file.read_bytes() for pattern in patterns for file in folder.glob(pattern)}
