"""Numbered documents for TorchTitan's text loader, and a tiny island that reads them."""

import json
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from datasets import Dataset, load_dataset

from tests.helpers import checkpointed_island, islands, tiny
from torchtitan_diloco.titan.api import MetricsProcessor
from torchtitan_diloco.titan.validation import IslandValidator
from torchtitan_diloco.util.versions import TITAN_03

if TITAN_03:
    from torchtitan.hf_datasets import DatasetConfig
    from torchtitan.hf_datasets.text_datasets import DATASETS, HuggingFaceTextDataLoader
else:
    from torchtitan_diloco.titan.loaders import grain_loader

SEQ_LEN = 16


class NumberTokenizer(tiny.NoTokenizer):
    """Document "k" becomes exactly one sequence, which begins with token k."""

    @dataclass(kw_only=True, slots=True)
    class Config(tiny.NoTokenizer.Config):
        """No fields."""

    def encode(self, text: str, **_: Any) -> list[int]:
        return [(int(text) + i) % 64 for i in range(SEQ_LEN + 1)]


def numbered(documents: int, files: int = 0, folder: Path = Path()) -> Any:
    """A context in which the dataset "c4_test" has these documents: in memory, or streamed from files in ``folder``."""
    rows = [{"text": str(k)} for k in range(documents)]
    paths = [folder / f"{i}.jsonl" for i in range(files)]
    for i, path in enumerate(paths):
        path.write_text("\n".join(map(json.dumps, rows[i::files])))

    def load(*_: Any, **__: Any) -> Any:
        if not files:
            return Dataset.from_list(rows)
        with mock.patch("datasets.config.HF_HUB_OFFLINE", True):
            return load_dataset(str(folder), split="train", streaming=True, cache_dir=str(folder / ".cache"))

    if TITAN_03:
        config = DatasetConfig(path="numbered", loader=load, sample_processor=lambda row: row["text"])
        return mock.patch.dict(DATASETS, c4_test=config)
    stack = ExitStack()
    stack.enter_context(mock.patch("datasets.load_dataset", load))
    if files:
        stack.enter_context(mock.patch.dict(grain_loader.DATASETS, c4_test=grain_loader.DATASETS["c4"]))
    return stack


def text_loader(workers: int = 0) -> Any:
    return (
        HuggingFaceTextDataLoader.Config(num_workers=workers)
        if TITAN_03
        else grain_loader.text_loader("c4_test", None)
    )


def text_options() -> dict[str, Any]:
    return {"dataloader": text_loader(), "tokenizer": NumberTokenizer.Config()}


def validated(*, folder: str, documents: int, options: dict[str, Any], workers: int = 0) -> dict[str, float]:
    """A case of ``tests.helpers.forked_ranks``: the training and validation loss of one step that changes no weight."""
    loader = text_loader(workers)
    config = checkpointed_island.config_of(
        Path(folder), 1, "none", lr=0.0, layers=2, tokenizer=NumberTokenizer.Config(),
        validator=IslandValidator.Config(enable=True, dataloader=loader), **options,
    )  # fmt: skip
    with numbered(documents), mock.patch.object(MetricsProcessor, "log_validation") as log:
        result = islands.run_to_the_end(config)
    return {"training": result["logged"][0][0], "validation": log.call_args.args[0]}


def documents_read(*, folder: str, steps: int, options: dict[str, Any]) -> list[int]:
    """The documents, out of 24, on which this rank trains until step ``steps``."""
    config = checkpointed_island.config_of(
        Path(folder), steps, **{"method": "none", **text_options(), **options}
    )
    original = tiny.Trainer.forward_backward_step
    with (
        numbered(24),
        mock.patch.object(tiny.Trainer, "forward_backward_step", autospec=True, side_effect=original) as step,
    ):
        islands.run_to_the_end(config)
    if TITAN_03:
        return [int(call.kwargs["input_dict"]["input"][0, 0]) for call in step.call_args_list]
    return [int(call.kwargs["microbatch_groups"][0][0].input[0]) for call in step.call_args_list]
