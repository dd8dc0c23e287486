"""Measure what three sites store of a divided corpus, as a multiple of the tokens that their run reads.

    python -m benchmarks.corpus_shares [--files N] [--read FRACTION...]

The sites have the speeds 1, 0.32 and 0.19. The corpus is generated: token files whose sizes differ up to threefold. `data
divide` divides it, and each site gets the share that `plan` proposes for its speed. The production hub and lease code then
run on a virtual clock, without a model, until the given fraction of the corpus is read. The stored tokens are those of the
files in each site's parts, and the tokens read are those that the audit counts as consumed. The result does not depend on
the machine. Without shares, each site stores the whole corpus.
"""

import argparse
import os
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from torch import nn

from harness.sites import Site, virtual_network
from harness.virtual_feed import LeasedFeed
from torchtitan_diloco.config.schema.diloco import DataSource, IslandConfig, SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import DecoupledConfig
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.divided.building import divide
from torchtitan_diloco.data.divided.index import SHARDS, load_division
from torchtitan_diloco.data.reading.samples import open_samples
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.workflows.plan.storage import side_by_side

SPEEDS = (1.0, 0.32, 0.19)
SEQ_LEN = 16
EOS = 2
STEPS = 1000
"""About so many steps of the fastest site make a run."""


@dataclass(frozen=True)
class Result:
    """``stored`` and ``undivided`` are multiples of the tokens read. ``repeated`` is the part of them read twice."""

    shares: list[str]
    stored: float
    undivided: float
    repeated: float


class Reader(LeasedFeed):
    def __init__(self, source: Source, batch_size: int, island: int) -> None:
        super().__init__([source], batch_size, island)
        self.replica = Replica([nn.ParameterList(torch.zeros(4) for _ in range(2))], [])

    def train(self, step: int) -> int:
        return len(self.next_batch()[1]) * SEQ_LEN


def write_corpus(folder: Path, files: int) -> None:
    folder.mkdir()
    rng = np.random.default_rng(0)
    for number in range(files):
        ids = rng.integers(3, 2048, rng.integers(2000, 6000), dtype=np.uint16)
        ids[-1] = EOS
        np.save(folder / f"{number:05d}.npy", ids)


def measure(corpus: Path, folder: Path, fraction: float) -> Result:
    """Run on ``fraction`` of the divided corpus, with the ledgers in ``folder``."""

    def opened(share: str):
        return open_samples(DataSource(path=str(corpus), share=share), "bundled:bpe2048", SEQ_LEN)

    whole = sum(part.tokens for part in opened("0-99").parts.values())
    budget = int(fraction * whole)
    shares = side_by_side([budget * speed / sum(SPEEDS) for speed in SPEEDS], whole, load_division(corpus))
    held = [opened(share) for share in shares]
    batch_size = max(1, round(budget / SEQ_LEN / STEPS / sum(SPEEDS)))
    config = SemiSyncConfig(
        method="decoupled", num_islands=3, sync_every=20, fragments=2, overlap=2, decoupled=DecoupledConfig()
    )
    with virtual_network() as network:
        done = []
        for island, (speed, own) in enumerate(zip(SPEEDS, held, strict=True)):
            source = Source.cut(own.digest, len(own), shards=SHARDS, seed=0).stored_as(own.layout())
            site = Site(
                network, config, STEPS, IslandConfig(id=island), Reader(source, batch_size, island), folder,
                1 / speed, settings={"data.assignment": "elastic"}, tokens=budget,
            )  # fmt: skip
            network.clock.spawn(lambda site=site: done.append(site.run_job()))
        network.clock.run(100 * STEPS, lambda: len(done) == len(SPEEDS))
    report = audit_run([folder])
    assert done == ["done"] * len(SPEEDS) and report.ok, (done, report.problems)
    read = SEQ_LEN * sum(row.consumed for row in report.epochs)
    stored = sum(part.tokens for own in held for part in own.parts.values())
    repeated = sum(row.repeated + row.consumed * bool(row.epoch) for row in report.epochs)
    return Result(shares, stored / read, len(SPEEDS) * whole / read, SEQ_LEN * repeated / read)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--files", type=int, default=1000)
    parser.add_argument("--read", type=float, nargs="+", default=[1, 0.95, 0.8, 0.5, 0.25])
    options = parser.parse_args()
    with TemporaryDirectory() as name:
        folder = Path(name)
        os.environ["XDG_CACHE_HOME"] = str(folder / "cache")
        write_corpus(folder / "whole", options.files)
        divide(str(folder / "whole"), folder / "divided")
        print("| Corpus read | Shares | Stored, with shares | Stored, without | Samples repeated |")
        print("|---|---|---|---|---|")
        for fraction in options.read:
            result = measure(folder / "divided", folder / f"run-{fraction}", fraction)
            print(
                f"| {fraction:.0%} | {'; '.join(result.shares)} | {result.stored:.2f} | {result.undivided:.2f} | "
                f"{result.repeated:.2%} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
