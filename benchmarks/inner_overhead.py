"""Measure the host's work per step with the 14B file's settings on 4, 16 and 64 ranks, beside plain TorchTitan.

    python -m benchmarks.inner_overhead [--ranks 4 16 64] [--arms ours torchtitan]

Real trainers run ``train_configs/14b_decoupled.toml`` as one island, with a real hub on loopback and a gateway on every
fourth rank. The model is tiny, each rank trains one short sequence per step, and there is no compilation, validation or
checkpoint. The other arm is TorchTitan's own trainer with the same model, optimizer and loader.

The ranks share this machine's cores, so wall time would show only their waits for a core. The script therefore reports
the CPU time of the Python threads, which share one interpreter lock, and counts the collectives of the island's group.
Gloo's native threads are left out. The ranks are forked after the imports, and 64 of them need about 10 GB.
"""

import argparse
import contextlib
import statistics
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import tomli_w

from benchmarks.forked_island import NODE, BackgroundTime, on_ranks
from benchmarks.paired import machine, require_counts
from harness.measured_hub import MeasuredHub
from harness.recipe_hub import RECIPE
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.rank_pool import RankPool
from torchtitan_diloco.titan import cpu, translate
from torchtitan_diloco.titan.api import Trainer

WARM_UP_STEPS = 3
FILE = "run.toml"
MODEL = {"dim": 64, "n_layers": 1, "n_heads": 2, "n_kv_heads": 2, "head_dim": 32, "ffn_dim": 128}
COUNTED = ((IslandGroup, "any"), (IslandGroup, "broadcast"), (IslandGroup, "all_gather"), (RankPool, "run"))


def write_file(ranks: int) -> None:
    """Write the recipe, changed only as this module's docstring says."""
    tables = tomllib.loads(RECIPE.read_text())
    del tables["islands"], tables["milestones"], tables["stages"]
    del tables["data"]["temperature"], tables["data"]["max_epochs"]
    for name in ("compile", "validation", "checkpoint"):
        tables[name] = {"enable": False}
    tables["model"] |= MODEL | {"hf_assets_path": "bundled:bpe2048", "vocab_size": 2048}
    tables["data"]["sources"] = [{"path": "corpus", "prepare_from": "bundled:kjv"}]
    tables["training"] |= {"global_batch_size": ranks, "seq_len": 16}
    tables["transport"] = {"kind": "hub", "urls": ["http://127.0.0.1:1"]}
    tables["semi_sync"]["num_islands"] = 1
    Path(FILE).write_text(tomli_w.dumps(tables))


def build_trainer(url: str) -> Any:
    """Build this rank's trainer: ours with the hub at ``url``, or without one TorchTitan's."""
    resolved = load_config(FILE, ["--transport.urls", url] if url else []).with_model().one_island()
    ours = trainer_config(resolved, quiet=True)
    if url:
        return ours.build()
    plain = translate.trainer_config(Trainer.Config, resolved.config, dataloader=ours.dataloader)
    cpu.adapt_config(plain)
    trainer = plain.build()
    cpu.adapt_model(trainer.model_parts)
    return trainer


@contextlib.contextmanager
def counting(counts: Counter[str]) -> Iterator[None]:
    def counted(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **named: Any) -> Any:
            counts[name] += 1
            return function(*arguments, **named)

        return call

    with contextlib.ExitStack() as stack:
        for owner, name in COUNTED:
            stack.enter_context(mock.patch.object(owner, name, counted(name, getattr(owner, name))))
        yield


class _Measured(BaseException):
    """Ends the training loop."""


def measure_rank(url: str, steps: int) -> dict[str, float]:
    """Return this rank's CPU milliseconds and counts per step."""
    background = BackgroundTime()
    counts: Counter[str] = Counter()
    totals: list[Counter[str]] = []  # at the start of each step
    starts: list[float] = []
    ends: list[float] = []
    train_step = Trainer.train_step

    def timed(trainer: Any, batches: Any) -> None:
        starts.append(time.thread_time())
        syncs = trainer.method.next_slot if url else 0
        totals.append(Counter(counts, background=1000 * background.seconds(), syncs=syncs))
        if len(starts) > WARM_UP_STEPS + steps:
            raise _Measured
        train_step(trainer, batches)
        ends.append(time.thread_time())

    with counting(counts), mock.patch.object(Trainer, "train_step", timed), contextlib.suppress(_Measured):
        build_trainer(url).train()
    measured = range(WARM_UP_STEPS, WARM_UP_STEPS + steps)
    return {name: value / steps for name, value in (totals[-1] - totals[WARM_UP_STEPS]).items()} | {
        "inside": 1000 * statistics.median(ends[step] - starts[step] for step in measured),
        "outside": 1000 * statistics.median(starts[step + 1] - ends[step] for step in measured),
    }


def measure(arm: str, ranks: int, steps: int) -> list[dict[str, float]]:
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(contextlib.chdir(folder))
        write_file(ranks)
        trainer_config(load_config(FILE).with_model().one_island(), quiet=True)  # prepares the corpus
        url = ""
        if arm == "ours":
            hub = stack.enter_context(
                contextlib.closing(MeasuredHub(folder, [FILE, "--hub.bind=127.0.0.1:0"]))
            )
            url = hub.url.replace("https://localhost", "http://127.0.0.1")
        return on_ranks(ranks, measure_rank, url, steps)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 16, 64], help="sizes of the island")
    parser.add_argument("--arms", nargs="+", choices=["ours", "torchtitan"], default=["ours", "torchtitan"])
    parser.add_argument("--steps", type=int, default=8, help="steps to measure")
    arguments = parser.parse_args()
    require_counts(parser, arguments, "steps")
    print(f"machine: {machine()}")
    print("CPU ms per step on rank 0, unless noted")
    print(
        "| Ranks | Trainer | In train_step | Between steps | Background | Background, last gateway | Syncs "
        "| Flags | Broadcasts | All-gathers | Calls |"
    )
    for ranks in arguments.ranks:
        for arm in arguments.arms:
            figures = measure(arm, ranks, arguments.steps)
            first = Counter(figures[0])
            last_gateway = Counter(figures[(ranks - 1) // NODE * NODE])
            times = [first["inside"], first["outside"], first["background"], last_gateway["background"]]
            counts = [first["syncs"], *(first[name] for _, name in COUNTED)]
            print(f"| {ranks} | {arm} | {' | '.join(f'{x:.1f}' for x in times + counts)} |", flush=True)


if __name__ == "__main__":
    main()
