"""A stand-in for the launcher that writes a run's events at once, for tests of `sweep`."""

import json
from pathlib import Path

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.workflows.run.folder import DataIdentity
from torchtitan_diloco.workflows.run.launch import Dependencies
from torchtitan_diloco.workflows.run.signals import StopRequests


def quiet_dependencies(corpus="a"):
    """Prepare no data and install no signal handlers."""
    return Dependencies(prepare=lambda config, ranks: DataIdentity(manifests=[corpus]), stop=StopRequests())


def write_run(config, loss, *, tokens=1000, error=None, last_step=1):
    """Write one island's events, with a validation at step 1. ``error`` is the kind of the error that ends the run."""
    folder = Path(run_folder(config), "island-0")
    (folder / "checkpoint").mkdir(parents=True, exist_ok=True)
    events = [
        {"event": "start", "method": "none", "num_islands": 1, "step": 0},
        {"event": "inner", "loss": 5.0, "tokens": tokens, "seconds": 1.0, "lr": 0.1},
        {"event": "validation", "loss": loss, "perplexity": 1.0, "tokens": 64, "checksum": 1},
        {"event": "error", "kind": error, "message": "broken"}
        if error
        else {"event": "end", "tokens": tokens, "step": last_step},
    ]
    common = {"island": 0, "incarnation": "a", "step": 1}
    lines = [json.dumps(common | {"t": 100.0 + i} | event) + "\n" for i, event in enumerate(events)]
    (folder / "events.jsonl").write_text("".join(lines))
