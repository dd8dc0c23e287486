"""Follow a run's folder when it is moved."""

import json
from contextlib import suppress
from glob import escape
from itertools import chain
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.folder import IslandPaths, RunPaths


class Location:
    """The folder of the run that was in ``folder`` at first.

    A run is known by its id, or by an island's first event if torchrun or Slurm has started it. A folder with neither, such
    as a milestone's, is known only by its path.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        run = RunPaths(folder)
        files = [run.launch_record, *run.island_files(IslandPaths.events).values()]
        self._file = next(filter(_identity, files), files[0]).relative_to(folder)
        self._identity = _identity(folder / self._file)

    def find(self) -> Path:
        """Return the current folder. Raises UserError if the run is gone, rather than read another."""
        last = self._folder
        if not self._identity:
            return last
        # `run` moves a folder to NAME.TIME, so those come before any copy of it.
        places = [
            last.parent.glob(f"{escape(last.name)}.[0-9]*"),
            *(top.glob(pattern) for top in last.parents[:2] for pattern in ("*/", "*/*/")),
        ]
        for folder in chain([last], *places):
            if _identity(folder / self._file) == self._identity:
                self._folder = folder
                return folder
        raise UserError(
            f"the run that was in {last} has been deleted or moved far away; open its new folder with api.Run"
        )


def _identity(file: Path) -> str:
    with suppress(OSError, ValueError, KeyError, TypeError), file.open("rb") as stream:
        return str(json.load(stream)["run_id"] if file.suffix == ".json" else json.loads(stream.readline()))
    return ""
