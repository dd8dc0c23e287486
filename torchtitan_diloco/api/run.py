"""Read, evaluate and export a run's folder."""

from collections.abc import Iterator
from dataclasses import dataclass
from math import inf, nan
from pathlib import Path
from typing import Any, Literal

from torchtitan_diloco.api.calls import call
from torchtitan_diloco.cli.sources import run_folders
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.reading import EventTail, curve
from torchtitan_diloco.observe.scores import Score, scores
from torchtitan_diloco.observe.summary.stored import by_island


@dataclass(frozen=True, kw_only=True, slots=True)
class Evaluation:
    """The result of ``Run.evaluate``.

    Attributes:
        loss: The mean held-out loss, in nats per token.
        perplexity: The exponential of the loss.
        tokens: The number of tokens that were evaluated.
        step: The step of the checkpoint.
        sources: The loss on each source, by name.
    """

    loss: float
    perplexity: float
    tokens: int
    step: int
    sources: dict[str, float]


def _require_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    if value not in choices:
        listed = " or ".join(f'"{choice}"' for choice in choices)
        raise UserError(f"{name}: must be {listed}, not {value!r}")


class Run:
    """A run on this machine's disks, whoever started it. Each method rereads the files, so training may continue.

    Args:
        path: The run's folder or TOML file. For ``evaluate`` and ``export``, the folder of a hub or milestone works too.

    Attributes:
        folder: The absolute path of the run's folder.

    Raises:
        UserError: The folder does not exist.
    """

    def __init__(self, path: str | Path) -> None:
        self._path = Path(path).expanduser().absolute()
        self._folders = [folder.absolute() for folder in run_folders(self._path)]
        self.folder = self._folders[0]
        if not self.folder.is_dir():
            raise UserError(
                f"there is no folder {self.folder}; give the folder of a run that has started, "
                "<job.dump_folder>/<job.name>"
            )

    def __repr__(self) -> str:
        return f"Run({str(self.folder)!r})"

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
        folders = self._island_folders()
        if island is None:
            island = min(folders, default=0)
        if island not in folders:
            raise UserError(f"{self.folder} has no folder of island {island}; its islands are {self.islands}")
        events = EventTail(folders[island] / "events.jsonl").read()
        return (event for event in events if kind in (None, event["event"]))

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
        logged = curve(self.events(island=island), "inner" if kind == "training" else kind)
        return {step: nan if event.get("loss") is None else event["loss"] for step, event in logged.items()}

    def evaluate(
        self,
        data: str | Path | None = None,
        *,
        sequences: int | None = None,
        batch_size: int = 1,
        step: int | None = None,
        island: int | None = None,
    ) -> Evaluation:
        """Measure the held-out loss of the global model, as ``torchtitan-diloco eval`` does.

        Args:
            data: A prepared corpus or token files. By default, the run's own held-out data.
            sequences: Evaluate a fixed sample of this many sequences.
            batch_size: Sequences per forward pass.
            step: The step of a checkpoint or milestone. By default, the latest.
            island: The island whose checkpoint is read. By default, the most advanced.

        Raises:
            UserError: There is no such checkpoint, or no held-out data.
        """
        flags = self._flags(data=data, sequences=sequences, batch_size=batch_size, step=step, island=island)
        result, _ = call("evaluate", {"flags": flags})
        sources = {name: Score(*score) for name, score in result["sources"].items()}
        total = Score(*result["total"])
        return Evaluation(
            loss=total.loss,
            perplexity=scores(total.loss)["perplexity"] or inf,
            tokens=total.tokens,
            step=result["step"],
            sources={name: score.loss for name, score in sources.items()},
        )

    def export(
        self,
        output: str | Path,
        *,
        format: Literal["hf", "safetensors", "dcp"] | None = None,
        dtype: Literal["float32", "bfloat16"] = "float32",
        step: int | None = None,
        island: int | None = None,
    ) -> Path:
        """Export the global model, as ``torchtitan-diloco export`` does, and return the new folder's absolute path.

        Args:
            output: The folder to create. It appears only when the export is complete.
            format: By default ``"hf"``, with the tokenizer, if that holds the whole model, and otherwise ``"safetensors"``.
            dtype: The data type of the tensors.
            step: The step of a checkpoint or milestone. By default, the latest.
            island: The island whose checkpoint is read. By default, the most advanced.

        Raises:
            UserError: There is no such checkpoint, or the folder exists or cannot be written.
        """
        _require_choice("format", format or "hf", ("hf", "safetensors", "dcp"))
        _require_choice("dtype", dtype, ("float32", "bfloat16"))
        output = Path(output).expanduser().absolute()
        call(
            "export",
            {"flags": self._flags(output=output, format=format, dtype=dtype, step=step, island=island)},
        )
        return output

    def _island_folders(self) -> dict[int, Path]:
        return {island: path for folder in self._folders for island, path in by_island(folder)}

    def _flags(self, **options: object) -> list[str]:
        """Return the arguments of a command that reads this run. The command's parser checks their values."""
        return [
            str(self._path),
            *(f"--{name}={value}" for name, value in options.items() if value is not None),
        ]
