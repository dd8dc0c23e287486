"""Amendment requests: one line each in an island's ``amendments.jsonl``.

A later line withdraws a request that was reported to the user as failed.
"""

import json
from pathlib import Path
from typing import Any

from torchtitan_diloco.durable import Lines, sync

FILE = "amendments.jsonl"


def ask(island_folder: Path, name: str, changes: dict[str, Any]) -> None:
    """Durably append a request with the unique id ``name``. Raises OSError."""
    with Lines(island_folder / FILE) as file:
        file.write(json.dumps({"id": name, "changes": changes}) + "\n")
    sync(island_folder / FILE)


def take_back(run_folder: Path, name: str) -> None:
    """Permanently withdraw a request from all islands in ``run_folder``. Raises OSError."""
    for file in run_folder.glob(f"island-*/{FILE}"):
        with Lines(file) as lines:
            lines.write(json.dumps({"id": name, "taken_back": True}) + "\n")


def asked(island_folder: Path) -> dict[str, dict[str, Any]]:
    """Return the active requests by id, skipping truncated lines."""
    found: dict[str, dict[str, Any]] = {}
    try:
        lines = (island_folder / FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:  # missing file or transient error
        return {}
    for line in lines:
        try:
            request = json.loads(line)
            if request.get("taken_back"):
                found.pop(str(request["id"]), None)
            else:
                found[str(request["id"])] = dict(request["changes"])
        except (ValueError, KeyError, TypeError, AttributeError):
            continue
    return found
