"""The events that an island has written."""

from pathlib import Path
from typing import Any

from torchtitan_diloco.observe.reading import EventTail


def events(folder: Path, *kinds: str) -> list[dict[str, Any]]:
    """Return the events in an island's ``folder`` in order, filtered by ``kinds`` if given."""
    written = EventTail(folder / "events.jsonl").read()
    return [event for event in written if not kinds or event["event"] in kinds]
