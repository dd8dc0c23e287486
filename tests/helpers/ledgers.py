"""Read which samples a real run has trained on."""

from pathlib import Path

from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.store.folder import IslandPaths


def merged_samples(run: Path, slots: int | None = None) -> set[tuple[str, int]]:
    """Return the (stream, position) pairs in the run's commits, or in those before slot ``slots``."""
    return {
        (stream, position)
        for ledger in run.glob(f"island-*/{IslandPaths.ledger}")
        for entry in read_ledger(ledger)[0]
        if entry["kind"] == "commit" and (slots is None or entry["slot"] < slots)
        for streams in entry["consumed"].values()
        for stream, span in streams.items()
        for position in range(*span)
    }
