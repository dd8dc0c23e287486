"""Write a run's file, make its data and train it, as the commands `init`, `data prepare` and `run` do."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from threading import Event
from typing import Any

from torchtitan_diloco.api.calls import call, require_importable
from torchtitan_diloco.api.repeats import edits_of, is_earlier_starting_file
from torchtitan_diloco.api.run import Run
from torchtitan_diloco.config.parsing.overrides import as_arguments
from torchtitan_diloco.config.schema.diloco import InputFormat
from torchtitan_diloco.errors import EXIT_DONE, EXIT_RESUMABLE, Resumable
from torchtitan_diloco.store.folder import IslandPaths, RunPaths
from torchtitan_diloco.workflows.init.draft import Inputs

_LOG_BYTES = 1 << 16
_TRACEBACK = re.compile(r"^(\[rank\d+\]: |)Traceback .*\n(?:\1 .*\n)+.*", re.MULTILINE)
"""A traceback with its exception. torch.distributed puts the rank before each line of an uncaught one."""


class TrainingFailed(RuntimeError):
    """An island kept crashing or was killed, or the model has diverged.

    The message has the last lines that `run` printed, and the traceback of a rank that crashed.
    """


def init(
    file: str | Path,
    *,
    recipe: str = "quickstart",
    text: str | Path | Sequence[str | Path] | None = None,
    weights: Sequence[float] | None = None,
    text_key: str | Sequence[str] = "text",
    format: InputFormat | None = None,
    tokenizer: str | Path | None = None,
    model: str | Path | None = None,
    hf_config: str | Path | None = None,
) -> Path:
    """Write a starting TOML file as ``torchtitan-diloco init`` does, and return its path.

    Args:
        file: The file to create. If any release has written it for the same arguments, it stays as it is, so a script can
            run twice. The settings in which it differs from a new file are printed.
        recipe: One of the names that ``torchtitan-diloco init --list`` prints.
        text: A text, Markdown, code, JSONL, CSV or Parquet file, or a folder of them, to train on. Several make a mixture.
        weights: One for each text. By default, the texts are weighed by their tokens.
        text_key: The JSONL key or table column that contains the text, or one for each text.
        format: The text's format, as for ``data prepare``. By default, it is detected, and a text file is one document.
        tokenizer: A tokenizer's folder or Hub name. By default, the model's, or a small one that is trained on the text.
        model: The folder or Hub name of a pretrained Llama or Qwen3 model to continue.
        hf_config: A Hugging Face config.json, its folder or its Hub name, to train that model from scratch.

    Raises:
        UserError: The recipe is unknown, an input cannot be used, or the file exists and was not written for these
            arguments.
    """
    from torchtitan_diloco.cli.init import draft_of, recipes

    file = Path(file)
    texts = [str(text)] if isinstance(text, str | os.PathLike) else list(map(str, text or ()))
    keys = [text_key] if isinstance(text_key, str) else list(text_key)
    inputs = Inputs(
        text=tuple(texts),
        weights=",".join(map(str, weights)) if weights else None,
        text_key=() if keys == ["text"] else tuple(keys),
        format=format,
        tokenizer=None if tokenizer is None else str(tokenizer),
        model=None if model is None else str(model),
        hf_config=None if hf_config is None else str(hf_config),
    )
    has_only_one_text = len(texts) == 1 and inputs == Inputs(text=inputs.text)
    if has_only_one_text and is_earlier_starting_file(file, texts[0], recipes().get(recipe, "")):
        return file
    draft = draft_of(recipe, file, inputs)
    edits = edits_of(file, draft.toml())
    if edits:
        print(f"{file} exists and stays as it is; a new file would differ in {', '.join(edits)}.")  # noqa: T201
    # With the same contents, `write` restores a tokenizer that is missing.
    if edits is not None and file.read_bytes() != draft.toml().encode():
        return file
    remedy = "choose another file"
    if file.is_file():
        remedy += f", or call api.train({str(file)!r}) without api.init to train the file as it is"
    draft.write(remedy)
    for remark in draft.remarks:
        print(remark)  # noqa: T201
    return file


def prepare(
    file: str | Path,
    overrides: Mapping[str, Any] | None = None,
    *,
    island: int | None = None,
    jobs: int | None = None,
    quiet: bool = False,
) -> dict[str, str]:
    """Make one island's data as ``torchtitan-diloco data prepare FILE`` does, and return each source's digest by its path.

    ``island`` and ``jobs`` are that command's options, and the other arguments are those of ``train``. Raises UserError.
    """
    arguments = {"file": file, "settings": as_arguments(overrides or {}), "island": island, "jobs": jobs}
    digests: dict[str, str] = call("prepare", arguments, quiet=quiet)[0]
    return digests


def train(
    file: str | Path,
    overrides: Mapping[str, Any] | None = None,
    *,
    ranks: int | Sequence[int] | None = None,
    fresh: bool = False,
    reuse: bool = False,
    max_restarts: int = 3,
    quiet: bool = False,
    stop: Event | None = None,
) -> Run:
    """Train all islands on this machine, as ``torchtitan-diloco run`` does, and return the finished run.

    An unfinished run of the same ``job.name`` is resumed. A finished one is moved aside, unless it gets more steps or tokens.

    Args:
        file: The run's TOML file.
        overrides: Settings that win over the file, such as ``{"training.steps": 40, "semi_sync.num_islands": 3}``.
        ranks: Processes per island: one number for all islands, or one for each. By default, those of the file, or 1.
        fresh: Move an earlier run of this name aside, even an unfinished one.
        reuse: Return a finished run of this name if it has the same settings and corpora, unless ``fresh`` is set. Changes
            to your code or to initial weights are not noticed.
        max_restarts: How often in a row an island that makes no progress is restarted.
        quiet: Print only warnings.
        stop: A ``threading.Event``. When another thread sets it, the islands save and exit.

    Raises:
        UserError: A setting or an input is wrong.
        Resumable: The run has stopped early, as after ``stop`` or at a walltime limit.
        TrainingFailed: The run has failed.
        KeyboardInterrupt: After an interrupt, once the islands have saved and exited. A second interrupt kills them.
    """
    settings = as_arguments(overrides or {})
    require_importable(file, settings)
    flags = [f"--max-restarts={max_restarts}"]
    if fresh:
        flags.append("--fresh")
    if ranks is not None:
        flags.append(f"--ranks={','.join(map(str, ranks)) if isinstance(ranks, list | tuple) else ranks}")
    result, output = call(
        "train",
        {"file": file, "settings": settings, "flags": flags, "reuse": reuse and not fresh},
        quiet=quiet,
        stop=stop,
    )
    folder = Path(result["folder"])
    if result["code"] == EXIT_DONE:
        return Run(folder)
    if result["code"] == EXIT_RESUMABLE:
        raise Resumable(f"the run in {folder} has stopped early; call train again to resume it\n{output}")
    raise TrainingFailed(f"the run in {folder} has failed\n{output}{next(_tracebacks(folder), '')}")


def _tracebacks(folder: Path) -> Iterator[str]:
    """Yield the first traceback near the end of each island's latest log. The later ones are its consequences."""
    for island in RunPaths(folder).island_folders().values():
        logs = sorted(IslandPaths(island).logs.glob("[0-9]*.log"))  # named by their start times
        if not logs:
            continue
        with logs[-1].open("rb") as log:
            log.seek(max(0, logs[-1].stat().st_size - _LOG_BYTES))
            found = _TRACEBACK.search(log.read().decode(errors="replace"))
        if found:
            yield f"\nFrom {logs[-1]}:\n{found[0]}"
