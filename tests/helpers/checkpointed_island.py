"""Save and resume one in-process island of a tiny model, and inspect its files."""

import dataclasses
import itertools
import os
import signal
from pathlib import Path
from typing import Any

import psutil
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from harness.events import events
from tests.helpers import islands, tiny
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.store.events import TOGETHER
from torchtitan_diloco.titan.checkpoint import saving
from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.trainer import DiLoCoTrainer

EVERY = 4  # sync interval in steps
SAVE_EVERY = 2  # used by ``several``


SAVING = {"enable": True, "interval": 4, "keep_latest_k": 0, "last_save_model_only": False}


def config_of(folder: Path, steps: int, method: str = "diloco", **options: Any) -> Any:
    """Build a configuration. ``options`` are [checkpoint] keys or arguments of ``tiny_trainer_config``."""
    fields = {field.name for field in dataclasses.fields(IslandCheckpointManager.Config)}
    chosen = SAVING | {name: options.pop(name) for name in list(options) if name in fields}
    return islands.config_of(
        method, folder, sync_every=EVERY, steps=steps, checkpoint=IslandCheckpointManager.Config(**chosen),
        **{"layers": 1, "vocab": 64, "seq_len": 16, "batch": 1, **options},
    )  # fmt: skip


def train(folder: Path, steps: int, method: str = "diloco", **options: Any) -> dict[str, Any]:
    """Resume from ``folder`` and train to ``steps`` on one rank; see ``config_of``."""
    with tiny.single_rank():
        return islands.run_to_the_end(config_of(folder, steps, method, **options))


def several(
    *, ranks: list[int], ports: list[int], folder: str, steps: int, corpus: str, lighthouse: str
) -> dict[str, Any]:
    """Train islands with the given rank counts over gloo on a real corpus (a ``tests.helpers.forked_ranks`` case)."""
    mine = int(os.environ["RANK"])
    island = next(i for i in range(len(ranks)) if mine < sum(ranks[: i + 1]))
    os.environ.update(tiny.rank_environment(mine - sum(ranks[:island]), ranks[island], ports[island]))
    os.environ[TOGETHER] = "1"  # as under `run`, or the members would resume without a new island
    tokenizer = resolve("bundled:bpe2048")
    loader = CorpusDataLoader.Config(
        sources=[DataSource(path=corpus)], island_id=island, num_islands=len(ranks)
    )
    options = {
        "semi_sync.num_islands": len(ranks),
        "transport.kind": "gloo",
        "lighthouse.address": lighthouse,
        "island.id": island,
        "run_name": folder,
        "interval": SAVE_EVERY,
    }
    config = config_of(
        Path(folder) / f"island-{island}", steps, vocab=2048, seq_len=64, dataloader=loader,
        tokenizer=HuggingFaceTokenizer.Config(), hf_assets_path=str(tokenizer), **options,
    )  # fmt: skip
    return {"island": island, **islands.run_to_the_end(config)}


def on_ranks(*, folder: str, steps: int, options: dict[str, Any]) -> dict[str, Any]:
    """Train a single island (a ``tests.helpers.forked_ranks`` case)."""
    return islands.run_to_the_end(config_of(Path(folder), steps, **options))


def watched(*, folder: str, steps: int, options: dict[str, Any]) -> dict[str, Any]:
    """``on_ranks``, with the resident size in MB and the number of files of the island after every tenth step."""
    resident, files = [], []
    train_step = DiLoCoTrainer.train_step

    def look(self: DiLoCoTrainer, data: Any) -> None:
        train_step(self, data)
        if self.step % 10 == 0:
            resident.append(psutil.Process().memory_info().rss / 1e6)
            files.append(files_in(folder))

    DiLoCoTrainer.train_step = look  # type: ignore[method-assign]
    return {**on_ranks(folder=folder, steps=steps, options=options), "resident": resident, "files": files}


def files_in(folder: str) -> int:
    """Count files, retrying if a folder is renamed or deleted during the scan."""
    while True:
        gone: list[OSError] = []
        count = sum(len(names) for _, _, names in os.walk(folder, onerror=gone.append))
        if not gone:
            return count


def killed(*, folder: str, function: str, number: int, options: dict[str, Any]) -> None:
    """An island that kills itself at a certain call of a function of ``titan.checkpoint.saving``."""
    original, calls = getattr(saving, function), itertools.count(1)

    def counted(*arguments: Any) -> Any:
        if next(calls) == number:
            os.kill(os.getpid(), signal.SIGKILL)
        return original(*arguments)

    setattr(saving, function, counted)
    islands.run_to_the_end(config_of(Path(folder), 100_000, **options))


def steps_trained(folder: Path) -> list[int]:
    """Return the steps trained by all incarnations, in order."""
    return [event["step"] for event in events(folder, "inner")]
