"""``torchtitan-diloco data show``: print the samples of one step as text."""

import json
import os
import unicodedata
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import tyro

from torchtitan_diloco.cli.arguments import ISLAND_ID, shown
from torchtitan_diloco.cli.sources import run_folders
from torchtitan_diloco.cli.stdio import warn
from torchtitan_diloco.data.auditing.sample_log import Job, Sample, Step, read_samples, read_steps
from torchtitan_diloco.data.preparing.tokenizer_files import locate_tokenizer
from torchtitan_diloco.data.tokens.reader import vocabulary_of
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.folder import IslandPaths, RunPaths

_KEPT = "\t\u200c\u200d"
"""The tab, and the joiners with which Persian and the Indic scripts are spelled."""


@dataclass(kw_only=True, slots=True)
class Show:
    """Print the samples that an island has trained on in one step, as text and with their sources.

    Run it at the island's site, which has its corpora. Control characters are printed as escapes.
    """

    folder: Annotated[Path, tyro.conf.Positional, shown("RUN")]
    """The run's folder or TOML file."""
    step: Annotated[int, shown("N")]
    """The step, as in the island's log and in the dashboard."""
    island: Annotated[int | None, shown("N", "the only island here"), ISLAND_ID] = None
    """The island's id."""
    attempt: Annotated[int | None, shown("N", "the last")] = None
    """Which of the times that the island has trained this step, from 1. It repeats steps after a crash or a rollback."""
    tokenizer: Annotated[str, shown("TOKENIZER", "the job's")] = ""
    """The run's tokenizer, if it is not at the path where the job had it."""
    json: bool = False
    """Print one JSON object for each sample, which also has its token ids."""

    def run(self) -> None:
        job, step = self._find(self._log())
        tokenizer = str(locate_tokenizer(self.tokenizer, "--tokenizer")) if self.tokenizer else job.tokenizer
        if not os.path.exists(tokenizer):
            raise UserError(f"--tokenizer: the job's tokenizer is no longer at {tokenizer}; give its folder")
        decoder = vocabulary_of(tokenizer).tokenizer
        for sample in read_samples(job, step, tokenizer):
            ids = sample.tokens.tolist()
            text = decoder.decode(ids, skip_special_tokens=False) if decoder else " ".join(map(str, ids))
            print(
                json.dumps(sample._asdict() | {"tokens": ids, "text": text})
                if self.json
                else describe(sample, text)
            )

    def _log(self) -> Path:
        folders = run_folders(self.folder, self.island)
        islands = {i: path for folder in folders for i, path in RunPaths(folder).island_folders().items()}
        if not islands:
            raise UserError(f"RUN: {self.folder} holds no island; give the run's folder at the island's site")
        here = ", ".join(map(str, sorted(islands)))
        island = next(iter(islands)) if self.island is None and len(islands) == 1 else self.island
        if island not in islands:
            raise UserError(
                f"--island: give one of the islands in {self.folder} ({here}), or go to the island's site"
            )
        return IslandPaths(islands[island]).samples

    def _find(self, log: Path) -> tuple[Job, Step]:
        attempts = []
        nearest = None
        try:
            for job, step in read_steps(log):
                if step.step == self.step:
                    attempts.append((job, step))
                elif nearest is None or abs(step.step - self.step) < abs(nearest - self.step):
                    nearest = step.step
        except FileNotFoundError:
            raise UserError(
                f"{log} does not exist; islands write it since release 1.1, and only with [[data.sources]]"
            ) from None
        except OSError as error:
            raise UserError(f"{log} cannot be read ({error.strerror})") from None
        if not attempts:
            hint = "it has no steps yet" if nearest is None else f"the nearest is step {nearest}"
            raise UserError(
                f"--step {self.step}: the island has not trained that step in this folder; {hint}"
            )
        if self.attempt is None:
            if len(attempts) > 1:
                warn(
                    f"the island has trained step {self.step} {len(attempts)} times; --attempt shows an earlier one"
                )
            return attempts[-1]
        if not 1 <= self.attempt <= len(attempts):
            raise UserError(f"--attempt {self.attempt}: give a number from 1 to {len(attempts)}")
        return attempts[self.attempt - 1]


def describe(sample: Sample, text: str) -> str:
    """Format a sample. Its lines are indented, so that no text can pass for a heading."""
    heading = (
        f"{escaped(sample.source)}: sequence {sample.sequence} in epoch {sample.epoch}, "
        f"on rank {sample.rank} in micro-batch {sample.micro_batch}"
    )
    return "\n".join([heading, *(f"    {escaped(line)}" for line in text.split("\n")), ""])


def escaped(text: str) -> str:
    """Spell out the characters that a terminal would obey or hide, such as ESC and the marks of direction."""
    return "".join(ascii(character)[1:-1] if _is_control(character) else character for character in text)


def _is_control(character: str) -> bool:
    return not (character.isprintable() or character in _KEPT or unicodedata.category(character) == "Zs")
