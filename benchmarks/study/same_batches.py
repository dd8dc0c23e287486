"""Train DiLoCo and Decoupled DiLoCo on the same batches, which the real trainer cannot do.

    python -m benchmarks.study.same_batches    # about 30 CPU-minutes; needs dict-gcide

Both run in the search's harness, on the study's model and with DiLoCo's tuned settings. Decoupled islands step in lockstep,
and get each result one step late.
"""

import argparse
import json
from collections.abc import Sequence

import torch

from benchmarks.paired import require_counts
from benchmarks.quality_study.arms import DECOUPLED
from benchmarks.quality_study.llama import Llama
from benchmarks.quality_study.training import train
from benchmarks.study.corpus import write_inputs
from benchmarks.study.tuning import BASE, TUNED
from torchtitan_diloco.errors import UserError


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=3)
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "seeds")
    try:
        write_inputs()
    except UserError as error:
        parser.error(str(error))
    torch.set_num_threads(1)
    workload, tuned = Llama(BASE), json.loads(TUNED.read_text())["arms"]["diloco"]
    for seed in range(1, arguments.seeds + 1):
        diloco, decoupled = (train(workload, tuned | method, seed).loss for method in ({}, DECOUPLED))
        change = decoupled / diloco - 1
        print(f"seed {seed}: DiLoCo {diloco:.4f}, decoupled {decoupled:.4f} ({change:+.2%})", flush=True)


if __name__ == "__main__":
    main()
