"""A spool mirror thread that periodically copies both ways, delayed and unordered, like rsync --delete."""

import os
import random
import shutil
import threading
from pathlib import Path


class Mirror:
    """Mirrors the ``hub`` and ``island`` folders every ``seconds``. ``hurt(source, target)`` may corrupt a copy."""

    def __init__(self, hub: Path, island: Path, seconds: float = 0.5, seed: int = 0) -> None:
        self.hub, self.island, self.seconds = hub, island, seconds
        self.down = False  # simulates an unreachable site
        self._random = random.Random(seed)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True, name="mirror")

    def __enter__(self) -> "Mirror":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(self.seconds):
            if not self.down:
                self.turn()

    def turn(self) -> None:
        self.copy(self.island / "up", self.hub / "up")
        self.copy(self.hub / "down", self.island / "down")

    def copy(self, source: Path, target: Path) -> None:
        there = files(source)
        new = sorted(there - files(target))
        self._random.shuffle(new)
        for name in new:
            path = target / name
            path.parent.mkdir(parents=True, exist_ok=True)
            temporary = path.with_name(f".{path.name}.copy")
            try:
                shutil.copyfile(source / name, temporary)
            except FileNotFoundError:
                continue
            os.replace(temporary, path)
        for name in files(target) - there:
            (target / name).unlink(missing_ok=True)


def files(folder: Path) -> set[str]:
    """Return the relative names of all files except those still being written."""
    found = {str(path.relative_to(folder)) for path in folder.rglob("*") if not path.is_dir()}
    return {name for name in found if not Path(name).name.startswith(".")}
