"""Read, evaluate and export a run's folder, also after it is moved."""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from glob import escape
from itertools import chain
from math import inf, nan
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

from torchtitan_diloco.api.calls import call
from torchtitan_diloco.api.repeats import replace_export
from torchtitan_diloco.cli.sources import run_folders
from torchtitan_diloco.errors import UserError, writing_to
from torchtitan_diloco.observe.reading import RESUMES, EventTail, curve
from torchtitan_diloco.observe.scores import Score, scores
from torchtitan_diloco.store.folder import IslandPaths, RunPaths


@dataclass(frozen=True, kw_only=True, slots=True)
class Evaluation:
    """The result of ``Run.evaluate``.

    Attributes:
        loss: The held-out loss in nats per token. Of a mixture, it is the mean by the sources' weights.
        perplexity: The exponential of the loss.
        tokens: The number of tokens that were evaluated.
        step: The step of the checkpoint.
        sources: The loss on each source, by name.
        averaged_steps: The steps of the milestones whose mean was evaluated; empty for a single model.
    """

    loss: float
    perplexity: float
    tokens: int
    step: int
    sources: dict[str, float]
    averaged_steps: tuple[int, ...] = ()


class Run:
    """A run on this machine's disks, whoever started it. Each method rereads the files, so training may continue.

    The object stays with its run when a later run of the same name moves the folder aside, or when you rename the folder.

    Args:
        path: The run's folder or TOML file. For ``evaluate`` and ``export``, the folder of a hub or milestone works too.

    Raises:
        UserError: The folder does not exist.
    """

    def __init__(self, path: str | Path) -> None:
        self._path = Path(path).expanduser().absolute()
        folders = [folder.absolute() for folder in run_folders(self._path)]
        self._first_folder = folders[0]
        self._locations = [_Location(folder) for folder in folders]
        if not self.folder.is_dir():
            raise UserError(
                f"there is no folder {self.folder}; give the folder of a run that has started, "
                "<job.dump_folder>/<job.name>"
            )

    def __repr__(self) -> str:
        with suppress(UserError):  # the run may be gone, and repr must not raise
            return f"Run({str(self.folder)!r})"
        return f"<Run that was in {self._first_folder}>"

    @property
    def folder(self) -> Path:
        """The absolute path of the run's folder, where it is now."""
        return self._locations[0].find()

    @folder.setter
    def folder(self, folder: str | Path) -> None:
        self._first_folder = Path(folder).expanduser().absolute()
        self._locations[0] = _Location(self._first_folder)

    @property
    def islands(self) -> list[int]:
        """The ids of the islands that have a folder here."""
        return sorted(self._island_folders())

    def events(self, kind: str | None = None, *, island: int | None = None) -> Iterator[dict[str, Any]]:
        """Iterate over an island's events, oldest first. They include work that a crash or a rollback has discarded.

        Args:
            kind: Only the events of this kind, such as ``"round"`` or ``"checkpoint"``.
            island: By default, the first of ``islands``.

        Raises:
            UserError: The island has no folder here.
        """
        log = self._log(island)
        return log.read() if kind is None else log.read_kinds([kind])

    def curve(
        self, kind: Literal["training", "validation"] = "training", *, island: int | None = None
    ) -> dict[int, float]:
        """Return the loss by step, without the steps that a crash or a rollback has discarded.

        A loss that was not finite is NaN. The result is empty if no such loss has been logged.

        Args:
            kind: ``"training"`` for the island's own loss, or ``"validation"`` for the global model's held-out loss.
            island: By default, the first of ``islands``.

        Raises:
            UserError: The kind is unknown, or the island has no folder here.
        """
        _require_choice("kind", kind, ("training", "validation"))
        logged_as = "inner" if kind == "training" else kind
        logged = curve(self._log(island).read_kinds([logged_as, *RESUMES]), logged_as)
        return {step: nan if event.get("loss") is None else event["loss"] for step, event in logged.items()}

    def evaluate(
        self,
        data: str | Path | None = None,
        *,
        sequences: int | None = None,
        batch_size: int = 1,
        step: int | None = None,
        island: int | None = None,
        average: int | Literal["auto"] | None = None,
    ) -> Evaluation:
        """Measure the held-out loss of the global model, as ``torchtitan-diloco eval`` does.

        Args:
            data: A prepared corpus or token files. By default, the run's own held-out data.
            sequences: Evaluate a fixed sample of this many sequences.
            batch_size: Sequences per forward pass.
            step: The step of a checkpoint or milestone. By default, the latest.
            island: The island whose checkpoint is read. By default, the most advanced.
            average: Use the mean of this many milestones, or with ``"auto"`` of those in the latest third of the run.

        Raises:
            UserError: There is no such checkpoint, or no held-out data.
        """
        flags = self._flags(
            data=data, sequences=sequences, batch_size=batch_size, step=step, island=island, average=average
        )
        result, _ = call("evaluate", {"flags": flags})
        sources = {name: Score(*score) for name, score in result["sources"].items()}
        total = Score(*result["total"])
        return Evaluation(
            loss=total.loss,
            perplexity=scores(total.loss)["perplexity"] or inf,
            tokens=total.tokens,
            step=result["step"],
            sources={name: score.loss for name, score in sources.items()},
            averaged_steps=tuple(result["averaged_steps"]),
        )

    def export(
        self,
        output: str | Path,
        *,
        format: Literal["hf", "safetensors", "dcp"] | None = None,
        dtype: Literal["float32", "bfloat16"] = "float32",
        step: int | None = None,
        island: int | None = None,
        average: int | Literal["auto"] | None = None,
        overwrite: bool = False,
    ) -> Path:
        """Export the global model, as ``torchtitan-diloco export`` does, and return the new folder's absolute path.

        Args:
            output: The folder to create. It appears only when the export is complete. It may hold the same export already.
            format: By default ``"hf"``, with the tokenizer, if that holds the whole model, and otherwise ``"safetensors"``.
            dtype: The data type of the tensors.
            step: The step of a checkpoint or milestone. By default, the latest.
            island: The island whose checkpoint is read. By default, the most advanced.
            average: Use the mean of this many milestones, or with ``"auto"`` of those in the latest third of the run.
            overwrite: Replace an export of this package, unless the run reads it or it has files that the new one lacks.

        Raises:
            UserError: There is no such checkpoint, or the folder holds something else or cannot be written.
        """
        _require_choice("format", format or "hf", ("hf", "safetensors", "dcp"))
        _require_choice("dtype", dtype, ("float32", "bfloat16"))
        output = Path(output).expanduser().absolute()
        from torchtitan_diloco.cli.export import is_export

        flags = self._flags(format=format, dtype=dtype, step=step, island=island, average=average)
        if not is_export(output):
            call("export", {"flags": [*flags, f"--output={output}"]})
            return output
        old = output.resolve()
        with (
            writing_to(output, "output"),
            TemporaryDirectory(prefix=f".{old.name}-", dir=old.parent) as scratch,
        ):
            new = Path(scratch, "new")
            inputs, _ = call("export", {"flags": [*flags, f"--output={new}"]}, quiet=True)
            replace_export(old, new, overwrite, inputs)
        return output

    def generate(
        self,
        prompt: str,
        *,
        max_new_tokens: int = 50,
        temperature: float = 0.8,
        seed: int = 0,
        step: int | None = None,
        island: int | None = None,
        average: int | Literal["auto"] | None = None,
    ) -> str:
        """Return the prompt and the global model's continuation, as ``torchtitan-diloco generate`` does.

        Each call exports and loads the model. For many prompts, load an export with ``transformers``.

        Args:
            prompt: The text to continue.
            max_new_tokens: The most tokens to add.
            temperature: Randomness of the choice among the 50 likeliest tokens. With 0, the likeliest one is taken.
            seed: Seed of that choice.
            step: The step of a checkpoint or milestone. By default, the latest.
            island: The island whose checkpoint is read. By default, the most advanced.
            average: Use the mean of this many milestones, or with ``"auto"`` of those in the latest third of the run.

        Raises:
            UserError: There is no such checkpoint, or ``transformers`` is missing or cannot load the model.
        """
        flags = self._flags(
            max_new_tokens=max_new_tokens,
            temperature=temperature,
            seed=seed,
            step=step,
            island=island,
            average=average,
        )
        text, _ = call("generate", {"flags": flags, "prompt": prompt}, quiet=True)
        return str(text)

    def _log(self, island: int | None) -> EventTail:
        folders = self._island_folders()
        if island is None:
            island = min(folders, default=0)
        if island not in folders:
            raise UserError(f"{self.folder} has no folder of island {island}; its islands are {self.islands}")
        return EventTail(IslandPaths(folders[island]).events)

    def _island_folders(self) -> dict[int, Path]:
        runs = (RunPaths(place.find()) for place in self._locations)
        return {island: path for run in runs for island, path in run.island_folders().items()}

    def _flags(self, *, island: int | None, **options: object) -> list[str]:
        """Return the arguments of a command that reads this run. The command's parser checks their values."""
        folders = [place.find() for place in self._locations]
        run = next((folder for folder in folders if island in RunPaths(folder).island_folders()), folders[0])
        # A run of torchrun has no config.toml, so its own file serves as long as that still names this folder.
        with suppress(UserError):  # that file may have been deleted or edited since
            if not RunPaths(run).config.is_file() and run_folders(self._path, island)[0].absolute() == run:
                run = self._path
        options["island"] = island
        return [str(run), *(f"--{name}={value}" for name, value in options.items() if value is not None)]


class _Location:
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
    """Return the run's id in a launch record, or the first event of a log."""
    # Most folders that are searched lack the file, and a malformed one identifies no run.
    with suppress(OSError, ValueError, KeyError, TypeError), file.open("rb") as stream:
        return str(json.load(stream)["run_id"] if file.suffix == ".json" else json.loads(stream.readline()))
    return ""


def _require_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    if value not in choices:
        listed = " or ".join(f'"{choice}"' for choice in choices)
        raise UserError(f"{name}: must be {listed}, not {value!r}")
