"""The finished runs, one line of JSON each, so that a benchmark can resume and two processes can share the work."""

import hashlib
import json
import sys
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from benchmarks.speed_up.arms import INNER_DEFAULTS, Run
from torchtitan_diloco.errors import UserError

PUBLISHED = Path(__file__).parents[1] / "results" / "speed_up.jsonl"
VIRTUAL, REAL = "virtual clock", "real trainers"

Outcome = dict[str, Any]
"""A run's held-out ``loss``, and the other fields that the README beside this file lists."""


class NotRun(Exception):
    """A result needs a run that is not stored, and whose engine was not given."""


class Results:
    """Looks a run up in the file at ``path``, and otherwise trains it with one of ``engines`` and appends it."""

    def __init__(self, path: Path, engines: Mapping[str, Callable[[Run], Outcome]]) -> None:
        """Raises UserError if the file is unusable, before a run is trained in vain."""
        self._path = path
        self._engines = engines
        if not (engines or path.exists()):
            raise UserError(f"--results: {path} does not exist; --help has the command that creates it")
        try:
            if engines:
                path.open("a").close()
            self._stored = self._read()
        except OSError as error:
            raise UserError(f"--results: cannot open {path} ({error.strerror}); give another file") from None

    def _read(self) -> dict[tuple[str, str], Outcome]:
        stored = {}
        for number, text in enumerate(self._path.read_bytes().splitlines(keepends=True), start=1):
            try:
                if not text.endswith(b"\n"):  # the next run would be appended to this line
                    raise ValueError
                if text.strip():
                    line = json.loads(text)
                    stored[line["engine"], line["inputs"]] = line | {"loss": float(line["loss"])}
            except (ValueError, KeyError, TypeError):
                raise UserError(
                    f"--results: line {number} of {self._path} is not a run's JSON and a line break; mend or delete it"
                ) from None
        return stored

    def outcome(self, engine: str, run: Run) -> Outcome:
        """Raises NotRun."""
        inputs = _digest(run)
        if (engine, inputs) not in self._stored:
            self._stored = self._read()  # another process may have added it
        if (engine, inputs) not in self._stored:
            if engine not in self._engines:
                raise NotRun
            line = {"engine": engine, "arm": run.arm.name, "steps": run.steps, "seed": run.seed}
            line |= {"settings": run.settings, "inputs": inputs} | self._engines[engine](run)
            with self._path.open("a") as file:
                file.write(json.dumps(line) + "\n")
            print({key: value for key, value in line.items() if key != "curve"}, file=sys.stderr, flush=True)
            self._stored[engine, inputs] = line
        return self._stored[engine, inputs]


def _digest(run: Run) -> str:
    """Identify the run by everything but its arm's name, so that a change to the model's file outdates it."""
    # A search that adds a setting at its default reuses the runs of the search before it.
    changed = {key: value for key, value in run.settings.items() if INNER_DEFAULTS.get(key) != value}
    run = replace(run, settings=changed)
    unnamed = replace(run, arm=replace(run.arm, name=""))
    inputs = [asdict(unnamed), run.island_settings(0), tomllib.loads(run.arm.model.path.read_text())]
    return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()[:16]
