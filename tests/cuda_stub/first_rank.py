"""Train as rank 0 of a large island whose other ranks do not exist, and write the allocator's peaks to peaks.json.

    python -m tests.cuda_stub python -m tests.cuda_stub.first_rank RANKS FILE [--section.key=value ...]

This is TorchTitan's trainer with the island's model, loss, optimizer and checkpoint manager. It joins no run, because
the outer state of a large model would not fit the host.
"""

import json
import os
import sys
from itertools import repeat
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch._dynamo.utils import counters

from harness.absent_ranks import gather_fsdp_boxes
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.titan.api import Trainer

STEPS = 2
"""The first step allocates the optimizer's state, so the second has the peak."""


def become_first_rank(ranks: int) -> None:
    """Start NCCL, which waits for nobody on the stub. Gloo would wait, so its groups do nothing."""
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE=str(ranks))
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=ranks)
    new_group = dist.new_group

    def without_gloo(*arguments: Any, backend: str | None = None, **options: Any) -> Any:
        return new_group(*arguments, backend="fake" if backend == "gloo" else backend, **options)

    dist.new_group = without_gloo
    dist.all_gather_object = gather_fsdp_boxes


def train(file: str, settings: list[str]) -> None:
    resolved = load_config(file, settings).with_model().one_island()
    config = trainer_config(resolved, quiet=True)
    with mock.patch.object(type(config.dataloader), "build"):
        trainer = Trainer(config)
    training = resolved.config.training
    positions = torch.arange(training.seq_len).repeat(training.local_batch_size, 1)
    batches = trainer.batch_generator(
        ({"input": tokens, "positions": tokens}, tokens) for tokens in repeat(positions)
    )
    for trainer.step in range(1, STEPS + 1):
        trainer.train_step(batches)


if __name__ == "__main__":
    torch.cuda.reset_peak_memory_stats = lambda *_: None  # TorchTitan resets the peaks whenever it logs
    become_first_rank(int(sys.argv[1]))
    train(sys.argv[2], sys.argv[3:])
    peaks = {"tensors": torch.cuda.max_memory_allocated(), "reserved": torch.cuda.max_memory_reserved()}
    Path("peaks.json").write_text(json.dumps(peaks | {"compiled_graphs": counters["stats"]["unique_graphs"]}))
    dist.destroy_process_group()
