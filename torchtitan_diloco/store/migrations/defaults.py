"""The defaults of the runs that began before 1.0, which did not store theirs."""

import json
from functools import cache
from pathlib import Path
from typing import Any


@cache
def edition_1() -> dict[str, Any]:
    """Return the defaults of 0.9.0 without an edition, by dotted key. The file never changes."""
    return dict(json.loads(Path(__file__).with_name("edition_1.json").read_bytes()))
